//! Parses the consistency headers of a request, under Orrery's or Cosmos DB's names.

use std::time::Duration;

use http::{HeaderMap, HeaderValue};

use super::{ConsistencyError, Token};
use crate::grpc::deadline;
use orrery_requests::StalenessBound;
use orrery_types::Level;

const LEVEL: &str = "x-consistency";
/// Cosmos DB's aliases of [`LEVEL`].
const COSMOS_LEVEL: &str = "x-ms-consistency-level";
const COSMOS_STRATEGY: &str = "x-ms-cosmos-read-consistency-strategy";
const STALENESS_MS: &str = "x-max-staleness-ms";
const STALENESS_REVISIONS: &str = "x-max-staleness-revisions";
const MIN_REVISION: &str = "x-min-revision";
const COSMOS_TOKEN: &str = "x-ms-session-token";

/// Common prefix of these headers. No standard gRPC header has it.
const PREFIX: &str = "x-";

/// Maximum characters of an invalid value that are quoted in the error.
const SHOWN_CHARS_MAX: usize = 64;

/// The value of the level header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LevelName {
    Level(Level),
    LatestCommitted,
}

/// The consistency headers of one request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ConsistencyHeaders {
    pub(super) level: Option<LevelName>,
    pub(super) bound: Option<StalenessBound>,
    pub(super) token: Option<Token>,
}

/// Returns whether any header might be a consistency header.
pub(super) fn has_headers(headers: &HeaderMap) -> bool {
    headers.keys().any(|name| name.as_str().starts_with(PREFIX))
}

impl ConsistencyHeaders {
    /// # Errors
    /// Fails if a value is invalid or two values conflict.
    pub(super) fn parse(headers: &HeaderMap) -> Result<ConsistencyHeaders, ConsistencyError> {
        let mut named = None;
        let mut token = None;
        let mut time = None;
        let mut revisions = None;
        for (name, value) in headers {
            match name.as_str() {
                LEVEL => once(LEVEL, &mut named, level(LEVEL, value)?)?,
                COSMOS_LEVEL => once(LEVEL, &mut named, level(COSMOS_LEVEL, value)?)?,
                COSMOS_STRATEGY => once(LEVEL, &mut named, level(COSMOS_STRATEGY, value)?)?,
                STALENESS_MS => once(STALENESS_MS, &mut time, number(STALENESS_MS, value)?)?,
                STALENESS_REVISIONS => {
                    let number = number(STALENESS_REVISIONS, value)?;
                    once(STALENESS_REVISIONS, &mut revisions, number)?;
                }
                MIN_REVISION => once(MIN_REVISION, &mut token, session(MIN_REVISION, value)?)?,
                COSMOS_TOKEN => once(MIN_REVISION, &mut token, session(COSMOS_TOKEN, value)?)?,
                _ => {}
            }
        }
        let bound = StalenessBound { time: time.map(Duration::from_millis), revisions };
        let bound = (bound != StalenessBound::default()).then_some(bound);
        Ok(ConsistencyHeaders { level: named.flatten(), bound, token })
    }
}

/// Sets `slot`. Proxies may repeat a header, but not with a different value.
fn once<T: PartialEq>(
    header: &'static str,
    slot: &mut Option<T>,
    value: T,
) -> Result<(), ConsistencyError> {
    match slot {
        Some(prev) if *prev != value => Err(ConsistencyError::Conflict(header)),
        Some(_) => Ok(()),
        None => {
            *slot = Some(value);
            Ok(())
        }
    }
}

fn text<'a>(header: &'static str, value: &'a HeaderValue) -> Result<&'a str, ConsistencyError> {
    value.to_str().map(str::trim).map_err(|_| ConsistencyError::NotText(header))
}

fn truncate(value: &str) -> String {
    value.chars().take(SHOWN_CHARS_MAX).collect()
}

/// Parses a level, where `None` means the default. Also accepts Cosmos DB's PascalCase names.
fn level(header: &'static str, value: &HeaderValue) -> Result<Option<LevelName>, ConsistencyError> {
    let value = text(header, value)?;
    let name = match value.to_ascii_lowercase().as_str() {
        "default" => return Ok(None),
        "strong" | "globalstrong" => LevelName::Level(Level::Strong),
        "bounded" | "boundedstaleness" => LevelName::Level(Level::Bounded),
        "session" => LevelName::Level(Level::Session),
        "prefix" | "consistentprefix" => LevelName::Level(Level::Prefix),
        "eventual" => LevelName::Level(Level::Eventual),
        "latest-committed" | "latestcommitted" => LevelName::LatestCommitted,
        _ => return Err(ConsistencyError::BadLevel { header, value: truncate(value) }),
    };
    Ok(Some(name))
}

fn number(header: &'static str, value: &HeaderValue) -> Result<u64, ConsistencyError> {
    let value = text(header, value)?;
    let digits = value.bytes().all(|byte| byte.is_ascii_digit());
    let number = value.parse().ok().filter(|_| digits);
    number.ok_or_else(|| ConsistencyError::BadNumber { header, value: truncate(value) })
}

fn session(header: &'static str, value: &HeaderValue) -> Result<Token, ConsistencyError> {
    let value = text(header, value)?;
    Token::parse(value).ok_or_else(|| ConsistencyError::BadToken { header, value: truncate(value) })
}

/// Returns 7/8 of the client's `grpc-timeout`, if any, so that the client receives a specific error
/// before its deadline.
pub(super) fn timeout(headers: &HeaderMap) -> Option<Duration> {
    let timeout = deadline::timeout(headers)?;
    Some(timeout - timeout / 8)
}
