//! `orrery audit verify`.

use std::{
    fs::File,
    io::{self, BufRead, BufReader},
    path::{Path, PathBuf},
};

use clap::Args;
use flate2::bufread::MultiGzDecoder;
use serde_json::json;

use orrery_audit::{
    CHANGES, EVENTS,
    chain::{self, LineHash},
    verify::{Break, Verifier},
};
use orrery_cli::{
    Format, Output,
    failure::{Failure, failed},
};

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    output: Output,

    /// A member's --audit-log-dir, or files of one member in the order in which they were written;
    /// - is standard input. Rotated and gzipped files are read too.
    #[arg(value_name = "PATH", required = true)]
    paths: Vec<PathBuf>,

    /// Require a line with this hash, noted earlier from `orrery audit status` or from this
    /// command. That proves that the log up to that line was not rewritten or cut off.
    #[arg(long, value_name = "HASH")]
    hash: Option<String>,
}

impl Arguments {
    pub(super) fn run(self) -> Result<String, Failure> {
        let mut verifier = Verifier::default();
        let mut missing = self.hash.as_ref().map(|hash| hash.trim().to_ascii_lowercase());
        let written = [CHANGES, EVENTS].map(|name| {
            (name, self.paths.iter().find_map(|dir| chain::last_written(dir, name)).unwrap_or(0))
        });
        for path in &self.paths {
            let in_path = |error| failed(format!("{}: {error}", path.display()));
            for file in files(path).map_err(in_path)? {
                let checked = check(&file, &mut verifier, &mut missing);
                checked.map_err(|error| failed(format!("{}: {error}", file.display())))?;
            }
        }
        for (name, written) in written {
            let last = verifier.streams.get(name).map_or(0, |stream| stream.last_line);
            if last < written {
                let first = last + 1;
                return Err(failed(format!(
                    "{name}: lines {first} to {written} were cut off or moved"
                )));
            }
        }
        if verifier.streams.is_empty() {
            return Err(failed("found no line of an audit log"));
        } else if let Some(hash) = missing {
            return Err(failed(format!(
                "no line has the hash {hash}; the log was rewritten or cut off, or that line's file \
                 has been deleted"
            )));
        } else if self.output.format == Format::Json {
            return Ok(format!("{:#}\n", json!({ "streams": verifier.streams })));
        }
        let mut text = String::new();
        for (name, stream) in &verifier.streams {
            let (first, last, hash) = (stream.first_line, stream.last_line, &stream.last_hash);
            text += &format!("{name}: lines {first} to {last} are intact; last hash {hash}\n");
            text.extend(stream.gaps.iter().map(|gap| format!("  {gap}\n")));
        }
        Ok(text)
    }
}

fn files(path: &Path) -> io::Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut all = Vec::new();
    for stream in [CHANGES, EVENTS] {
        for copies in chain::all_files(path, stream)?.chunk_by_mut(|a, b| a.0 == b.0) {
            // Each copy of a growing file has all lines of the shorter ones.
            copies.sort_by_cached_key(|(_, path)| {
                open(path).and_then(|mut input| io::copy(&mut input, &mut io::sink())).ok()
            });
            all.extend(copies.iter().map(|(_, path)| path.clone()));
        }
    }
    Ok(all)
}

fn open(path: &Path) -> io::Result<Box<dyn BufRead>> {
    let mut input: Box<dyn BufRead> = match path.to_str() {
        Some("-") => Box::new(io::stdin().lock()),
        _ => Box::new(BufReader::new(File::open(path)?)),
    };
    match input.fill_buf()? {
        [0x1f, 0x8b, ..] => input = Box::new(BufReader::new(MultiGzDecoder::new(input))),
        [b'B', b'Z', b'h', ..] | [0xfd, b'7', b'z', ..] | [0x28, 0xb5, 0x2f, ..] => {
            return Err(io::Error::other("only gzip is supported; decompress the file first"));
        }
        _ => {}
    }
    Ok(input)
}

/// Checks the lines of one file, and clears `missing` if one has that hash.
fn check(path: &Path, verifier: &mut Verifier, missing: &mut Option<String>) -> io::Result<()> {
    let mut input = open(path)?;
    if let Some((_, first, _)) = chain::parse_name(path) {
        verifier.begin_file(first);
    }
    let mut raw = Vec::new();
    for number in 1_u64.. {
        if !orrery_input::lines::read(&mut input, &mut raw)? {
            break;
        }
        // A copy may have gained a byte order mark, carriage returns or empty lines.
        let line = raw.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&raw).trim_ascii();
        match verifier.check(line) {
            Err(Break::Unreadable) if line.is_empty() => {}
            Err(Break::Unreadable) if !raw.ends_with(b"\n") && line.starts_with(b"{") => {
                eprintln!("Warning: the last line of {} is incomplete.", path.display());
            }
            Err(error) => return Err(io::Error::other(format!("line {number}: {error}"))),
            Ok(()) => drop(missing.take_if(|hash| hash == LineHash::of(line).as_str())),
        }
    }
    verifier.end_file().map_err(io::Error::other)
}
