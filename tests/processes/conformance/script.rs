//! The script file format: cases, their exchanges, and prose, which is preserved when responses are
//! recorded.

use std::{fs, path::Path};

use super::request::{self, Request};

/// A script file, as a sequence of blocks.
pub(crate) struct Script {
    pub name: String,
    pub blocks: Vec<Block>,
}

pub(crate) enum Block {
    Case(Case),
    Exchanges(Vec<Exchange>),
    Prose(Vec<String>),
}

/// A case header. The exchanges that follow it belong to the case.
#[derive(Clone, Debug, Default)]
pub(crate) struct Case {
    pub title: String,
    /// Minimum etcd version with this behaviour, as the `x` of 3.x.
    pub since: Option<u32>,
    /// Needs a store that has never been written.
    pub fresh: bool,
    /// Depends on logic in front of the state machine.
    pub edge: bool,
    /// Orrery only: etcd responds differently.
    pub orrery_only: bool,
}

#[derive(Debug)]
pub(crate) struct Exchange {
    /// 1-based line number in the file.
    pub line: usize,
    pub text: Vec<String>,
    pub request: Request,
    pub response: Vec<String>,
}

impl Script {
    pub(crate) fn read(path: &Path) -> Script {
        let text = fs::read_to_string(path).unwrap();
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        Script::parse(name, &text).unwrap_or_else(|err| panic!("{}:{err}", path.display()))
    }

    pub(crate) fn parse(name: String, text: &str) -> Result<Script, String> {
        let mut blocks = Vec::new();
        let lines: Vec<&str> = text.lines().collect();
        let mut i = 0;
        for block in lines.split(|line| line.trim().is_empty()) {
            if let Some(first) = block.first() {
                let number = i + 1;
                blocks.push(match first {
                    first if first.starts_with("===") => {
                        Block::Case(case(block).map_err(|err| format!("{number}: {err}"))?)
                    }
                    first if first.starts_with('>') => Block::Exchanges(exchanges(block, number)?),
                    _ => Block::Prose(block.iter().map(ToString::to_string).collect()),
                });
            }
            i += block.len() + 1;
        }
        Ok(Script { name, blocks })
    }

    /// Returns the cases with their exchanges.
    pub(crate) fn cases(&self) -> Vec<(&Case, Vec<&Exchange>)> {
        let mut cases: Vec<(&Case, Vec<&Exchange>)> = Vec::new();
        for block in &self.blocks {
            match block {
                Block::Case(case) => cases.push((case, Vec::new())),
                Block::Exchanges(exchanges) => {
                    let (_, current) = cases.last_mut().expect("exchange outside a case");
                    current.extend(exchanges);
                }
                Block::Prose(_) => (),
            }
        }
        cases
    }

    /// Renders the file with the given responses, keyed by the exchange's line number. Other
    /// exchanges are unchanged.
    pub(crate) fn with_responses(&self, responses: &[(usize, Vec<String>)]) -> String {
        let mut text = String::new();
        for (number, block) in self.blocks.iter().enumerate() {
            if number > 0 {
                text.push('\n');
            }
            match block {
                Block::Case(case) => text.push_str(&case.text()),
                Block::Prose(lines) => lines.iter().for_each(|line| push(&mut text, line)),
                Block::Exchanges(exchanges) => {
                    for exchange in exchanges {
                        let new = responses.iter().find(|(line, _)| *line == exchange.line);
                        let resp = new.map_or(&exchange.response, |(_, resp)| resp);
                        exchange.text.iter().chain(resp).for_each(|line| push(&mut text, line));
                    }
                }
            }
        }
        text
    }
}

impl Case {
    fn text(&self) -> String {
        let mut text = format!("=== {}\n", self.title);
        if let Some(minor) = self.since {
            push(&mut text, &format!("since 3.{minor}"));
        }
        for (name, is_set) in
            [("fresh", self.fresh), ("edge", self.edge), ("ours", self.orrery_only)]
        {
            if is_set {
                push(&mut text, name);
            }
        }
        text
    }
}

fn push(text: &mut String, line: &str) {
    text.push_str(line);
    text.push('\n');
}

fn case(block: &[&str]) -> Result<Case, String> {
    let mut case = Case { title: block[0][3..].trim().to_owned(), ..Case::default() };
    for line in &block[1..] {
        match line.trim() {
            "fresh" => case.fresh = true,
            "edge" => case.edge = true,
            "ours" => case.orrery_only = true,
            other => {
                let minor = other.strip_prefix("since 3.").and_then(|minor| minor.parse().ok());
                case.since = Some(minor.ok_or_else(|| format!("unknown condition {other:?}"))?);
            }
        }
    }
    Ok(case)
}

fn exchanges(block: &[&str], first_line: usize) -> Result<Vec<Exchange>, String> {
    let mut exchanges: Vec<Exchange> = Vec::new();
    let mut i = 0;
    while i < block.len() {
        let is_continued = |line: &&&str| line.starts_with(">  ");
        let more = block[i + 1..].iter().take_while(is_continued).count();
        let text: Vec<String> = block[i..=i + more].iter().map(ToString::to_string).collect();
        let response = block[i + more + 1..].iter().take_while(|line| !line.starts_with('>'));
        let response: Vec<String> = response.map(ToString::to_string).collect();
        let line = first_line + i;
        let lines: Vec<&str> = text.iter().map(|line| &line[1..]).collect();
        let request = request::parse(&lines).map_err(|err| format!("{line}: {err}"))?;
        i += text.len() + response.len();
        exchanges.push(Exchange { line, text, request, response });
    }
    Ok(exchanges)
}

#[test]
fn script_round_trips() {
    let text = "Prose.\n\n=== A title\nsince 3.6\nedge\n\n> put a 1\nrev 2\n> txn\n>   if empty\n\
                >   then range a\nfailed\nrev 2\n";
    let script = Script::parse("name".to_owned(), text).unwrap();
    assert_eq!(script.with_responses(&[]), text);
    let cases = script.cases();
    assert_eq!(cases.len(), 1);
    let (case, exchanges) = &cases[0];
    assert_eq!((case.since, case.fresh, case.edge), (Some(6), false, true));
    assert_eq!(exchanges.iter().map(|exchange| exchange.line).collect::<Vec<_>>(), [7, 9]);
    assert_eq!(exchanges[1].response, ["failed", "rev 2"]);
    let recorded = script.with_responses(&[(7, vec!["rev 9".to_owned()])]);
    assert_eq!(recorded, text.replacen("rev 2", "rev 9", 1));
}
