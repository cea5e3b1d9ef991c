//! Subject alternative names and X.509 name constraints, matched by the rules of Go's crypto/x509.

use x509_parser::asn1_rs::{Any, Class, Tag};

use crate::{certificate::parse_ip, der};

/// Maximum number of name constraint comparisons per certificate. A client with its own
/// intermediate CA could otherwise force millions.
const COMPARISONS_MAX: usize = 250_000;

/// A subject alternative name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Name {
    Ip(Vec<u8>),
    Dns(String),
    Email {
        mailbox: String,
        domain: String,
    },
    Uri {
        domain: String,
        text: String,
    },
    /// An unparsable name. Rejected if any name constraints apply.
    Invalid(String),
}

/// A CA's permitted and excluded name subtrees.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Constraints {
    permitted: Vec<Subtree>,
    excluded: Vec<Subtree>,
}

/// One name constraint. An empty domain matches all names of its type; a leading dot matches
/// subdomains only.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Subtree {
    IpRange {
        address: Vec<u8>,
        mask: Vec<u8>,
    },
    Dns(String),
    Email(String),
    Mailbox {
        mailbox: String,
        domain: String,
    },
    Uri(String),
    /// A prefix of the subject DN. Go ignores this constraint unless it is critical.
    Subject(Vec<u8>),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Side {
    Permitted,
    Excluded,
}

impl Name {
    /// Parses a SAN extension. Returns `None` if it is malformed.
    pub fn parse(extension: &[u8]) -> Option<Vec<Name>> {
        let mut names = Vec::new();
        for value in der::sequence(extension)? {
            match context_tag(&value)? {
                1 => names.push(Name::email(ascii(value.data)?)),
                2 => names.push(Name::dns(ascii(value.data)?)),
                6 => names.push(Name::uri(ascii(value.data)?)),
                7 if matches!(value.data.len(), 4 | 16) => {
                    names.push(Name::Ip(value.data.to_vec()));
                }
                7 => return None,
                _ => {}
            }
        }
        Some(names)
    }

    fn email(text: &str) -> Name {
        let Some((mailbox, domain)) = mailbox(text) else { return Name::Invalid(text.to_owned()) };
        Name::Email { mailbox: mailbox.to_owned(), domain: domain.to_owned() }
    }

    fn dns(text: &str) -> Name {
        let name = if is_domain(text) { Name::Dns } else { Name::Invalid };
        name(text.to_owned())
    }

    fn uri(text: &str) -> Name {
        let parsed = text.parse::<http::Uri>().ok();
        let host = parsed.as_ref().and_then(http::Uri::host);
        let is_address =
            |host: &str| host.starts_with('[') || host.parse::<std::net::Ipv4Addr>().is_ok();
        match host.filter(|host| !host.is_empty() && is_domain(host) && !is_address(host)) {
            Some(domain) => Name::Uri { domain: domain.to_owned(), text: text.to_owned() },
            None => Name::Invalid(text.to_owned()),
        }
    }

    /// Formats the name as in Go's error messages.
    fn describe(&self) -> String {
        match self {
            Name::Ip(bytes) => format!("IP address \"{}\"", format_ip(bytes)),
            Name::Dns(name) => format!("DNS name {name:?}"),
            Name::Email { mailbox, domain } => format!("email address \"{mailbox}@{domain}\""),
            Name::Uri { text, .. } => format!("URI {text:?}"),
            Name::Invalid(text) => format!("{text:?}"),
        }
    }
}

impl Constraints {
    /// Parses the extension, and reports whether all constraints are handled. `None` if malformed.
    pub fn parse(extension: &[u8]) -> Option<(Constraints, bool)> {
        let mut constraints = Constraints::default();
        let mut all_known = true;
        for value in der::sequence(extension)? {
            let subtrees = match context_tag(&value)? {
                0 => &mut constraints.permitted,
                1 => &mut constraints.excluded,
                _ => return None,
            };
            for subtree in der::values(value.data)? {
                let parts = der::values(subtree.data)?;
                let base = parts.first().filter(|_| subtree.tag() == Tag::Sequence)?;
                match Subtree::parse(base)? {
                    Some(subtree) => {
                        all_known &= !matches!(subtree, Subtree::Subject(_));
                        subtrees.push(subtree);
                    }
                    None => all_known = false,
                }
            }
        }
        Some((constraints, all_known))
    }

    /// # Errors
    /// Fails on the first name that violates the constraints.
    pub fn check(&self, names: &[Name], subject: &[u8]) -> Result<(), String> {
        let subtrees = self.permitted.len() + self.excluded.len();
        if names.len().saturating_mul(subtrees) > COMPARISONS_MAX {
            return Err("too many names and constraints".to_owned());
        }
        for name in names {
            if let Name::Invalid(text) = name {
                return Err(format!("{text:?} cannot be matched against constraints"));
            }
            self.check_one(|subtree, side| subtree.matches(name, side))
                .map_err(|reason| format!("{} {reason}", name.describe()))?;
        }
        self.check_one(|subtree, _| subtree.matches_subject(subject))
            .map_err(|reason| format!("subject {reason}"))
    }

    /// Checks one name. `matches` tests it against a subtree, returning `None` for other types.
    fn check_one(
        &self,
        matches: impl Fn(&Subtree, Side) -> Option<bool>,
    ) -> Result<(), &'static str> {
        let mut permitted = self.permitted.iter().filter_map(|s| matches(s, Side::Permitted));
        if let Some(first) = permitted.next()
            && !first
            && !permitted.any(|hit| hit)
        {
            return Err("is not permitted by any constraint");
        }
        if self.excluded.iter().any(|s| matches(s, Side::Excluded) == Some(true)) {
            return Err("is excluded by a constraint");
        }
        Ok(())
    }
}

impl Subtree {
    /// Returns `None` if malformed, and `Some(None)` for an unsupported name type.
    fn parse(base: &Any<'_>) -> Option<Option<Subtree>> {
        let bytes = base.data;
        Some(Some(match context_tag(base)? {
            1 => match ascii(bytes)? {
                text if text.contains('@') => {
                    let (mailbox, domain) = mailbox(text)?;
                    Subtree::Mailbox { mailbox: mailbox.to_owned(), domain: domain.to_owned() }
                }
                domain => Subtree::Email(constraint(domain)?),
            },
            2 => Subtree::Dns(constraint(ascii(bytes)?)?),
            4 => Subtree::Subject(der::content(bytes)?.to_vec()),
            6 => Subtree::Uri(constraint(ascii(bytes)?)?),
            7 if matches!(bytes.len(), 8 | 32) => {
                let (address, mask) = bytes.split_at(bytes.len() / 2);
                Subtree::IpRange { address: address.to_vec(), mask: mask.to_vec() }
            }
            7 => return None,
            _ => return Some(None),
        }))
    }

    /// Returns whether `name` is in this subtree, or `None` if their types differ.
    fn matches(&self, name: &Name, side: Side) -> Option<bool> {
        match (self, name) {
            (Subtree::IpRange { address, mask }, Name::Ip(bytes)) => {
                let mut bits = address.iter().zip(mask).zip(bytes);
                let inside = address.len() == bytes.len()
                    && bits.all(|((network, mask), byte)| network & mask == byte & mask);
                Some(inside)
            }
            (Subtree::Dns(base), Name::Dns(domain))
            | (Subtree::Email(base), Name::Email { domain, .. })
            | (Subtree::Uri(base), Name::Uri { domain, .. }) => {
                let inside = is_within(domain, base);
                Some(inside || side == Side::Excluded && wildcard_matches(domain, base))
            }
            (Subtree::Mailbox { mailbox, domain }, Name::Email { mailbox: user, domain: host }) => {
                Some(mailbox == user && domain.eq_ignore_ascii_case(host))
            }
            (
                Subtree::IpRange { .. }
                | Subtree::Dns(_)
                | Subtree::Email(_)
                | Subtree::Mailbox { .. }
                | Subtree::Uri(_)
                | Subtree::Subject(_),
                _,
            ) => None,
        }
    }

    fn matches_subject(&self, subject: &[u8]) -> Option<bool> {
        let Subtree::Subject(prefix) = self else { return None };
        Some(der::content(subject).is_some_and(|name| name.starts_with(prefix)))
    }
}

/// Returns the context-specific tag of a `GeneralName` or of a subtree list.
fn context_tag(value: &Any<'_>) -> Option<u32> {
    (value.class() == Class::ContextSpecific).then_some(value.tag().0)
}

fn ascii(bytes: &[u8]) -> Option<&str> {
    std::str::from_utf8(bytes).ok().filter(|text| text.is_ascii())
}

fn format_ip(bytes: &[u8]) -> String {
    parse_ip(bytes).map(|ip| ip.to_string()).unwrap_or_default()
}

/// Splits an email address. Quoted local parts are rejected; TLS certificates do not use them.
fn mailbox(text: &str) -> Option<(&str, &str)> {
    let (mailbox, domain) = text.rsplit_once('@')?;
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "!#$%&'*+-/=?^_`{|}~.".contains(c);
    let is_mailbox = !mailbox.is_empty()
        && mailbox.chars().all(is_plain)
        && !mailbox.split('.').any(str::is_empty);
    (is_mailbox && !domain.is_empty() && is_domain(domain)).then_some((mailbox, domain))
}

fn is_domain(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_graphic()) && !text.split('.').any(str::is_empty)
}

fn constraint(text: &str) -> Option<String> {
    let labels = text.strip_prefix('.').unwrap_or(text);
    (text.is_empty() || is_domain(labels)).then(|| text.to_owned())
}

fn is_within(domain: &str, base: &str) -> bool {
    let (domain, base) = (domain.to_ascii_lowercase(), base.to_ascii_lowercase());
    let Some(rest) = domain.strip_suffix(&base) else { return false };
    rest.is_empty() || rest.ends_with('.') || base.is_empty() || base.starts_with('.')
}

/// Returns true if a wildcard such as `*.example.com` can match a `base` such as `bad.example.com`.
fn wildcard_matches(wildcard: &str, base: &str) -> bool {
    let parent = |name: &str| name.find('.').map(|i| name[i..].to_ascii_lowercase());
    wildcard.starts_with('*') && parent(wildcard).is_some_and(|p| Some(p) == parent(base))
}
