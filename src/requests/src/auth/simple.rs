//! Simple tokens: 16 random letters and the index of the log entry that issued the token.
//!
//! Each member that applies the entry keeps the token in memory and expires it by its own clock.
//! It may apply the entry long after the login, so the first use also checks the entry's age.
//! Memory and log hold only a digest of the letters.

use std::{
    collections::{BTreeSet, HashMap},
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use aws_lc_rs::digest::{self, SHA256};
use rand::seq::IndexedRandom;
use tokio::time::Instant;

use orrery_tables::auth::Change;

const LETTERS: &[u8] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
const SECRET_LENGTH: usize = 16;

/// Maximum number of live tokens, about 50 MB. Hard to reach, since each costs a password hash. At
/// the limit, the token closest to expiry is evicted.
const TOKENS_MAX: usize = 1 << 18;

/// Minimum step by which a token's expiry is extended.
const RESOLUTION: Duration = Duration::from_secs(1);

/// A lower age may be the difference between two clocks.
const AGE_MIN: Duration = Duration::from_secs(2);

type Digest = [u8; 32];

/// A token presented by a client.
pub(super) struct Token {
    secret_digest: Digest,
    pub(super) index: u64,
}

impl Token {
    pub(super) fn parse(text: &str) -> Option<Token> {
        let (secret, index) = text.split_once('.')?;
        let is_number = !index.is_empty() && index.bytes().all(|byte| byte.is_ascii_digit());
        let index = index.parse().ok().filter(|_| is_number)?;
        Some(Token { secret_digest: digest(secret), index })
    }
}

/// Generates the random part of a token.
pub(super) fn secret() -> String {
    let mut rng = rand::rng();
    let letter = || LETTERS.choose(&mut rng).copied().map(char::from);
    std::iter::repeat_with(letter).take(SECRET_LENGTH).flatten().collect()
}

pub(super) fn digest(secret: &str) -> Digest {
    let digest = digest::digest(&SHA256, secret.as_bytes());
    digest.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// The live tokens on this member. Cheap to clone.
#[derive(Clone)]
pub struct Tokens {
    ttl: Duration,
    table: Arc<Mutex<TokenTable>>,
}

#[derive(Default)]
struct TokenTable {
    by_id: HashMap<TokenId, Session>,
    /// Ordered by expiry.
    by_expiry: BTreeSet<(Instant, TokenId)>,
}

type TokenId = (u64, Digest);

struct Session {
    user: String,
    expiry: Instant,
    /// Whether it has been used at this member.
    is_used: bool,
}

impl Tokens {
    pub fn new(ttl: Duration) -> Tokens {
        Tokens { ttl, table: Arc::default() }
    }

    /// Applies an auth change. Called by the applier in log order.
    pub fn apply(&self, change: &Change, now: Instant) {
        let mut table = self.lock();
        match change {
            Change::Enabled | Change::Disabled => *table = TokenTable::default(),
            Change::TokenIssued { user, secret_digest, index } => {
                // A digest of the wrong length cannot match any token.
                let Ok(digest) = secret_digest.as_ref().try_into() else { return };
                table.insert((*index, digest), user.clone(), now, now + self.ttl);
            }
            Change::TokensRevoked(user) => table.remove_user(user),
        }
    }

    /// Returns the token's user and extends its expiry. `age` gives a lower bound on the time since
    /// the login.
    pub(super) fn user(
        &self,
        token: &Token,
        now: Instant,
        age: impl FnOnce() -> Duration,
    ) -> Option<String> {
        let mut table = self.lock();
        table.remove_expired(now);
        let id = (token.index, token.secret_digest);
        let TokenTable { by_id, by_expiry } = &mut *table;
        let session = by_id.get_mut(&id)?;
        if !session.is_used && age() >= self.ttl.max(AGE_MIN) {
            by_expiry.remove(&(session.expiry, id));
            by_id.remove(&id);
            return None;
        }
        session.is_used = true;
        let until = now + self.ttl;
        if until.duration_since(session.expiry) >= RESOLUTION {
            by_expiry.remove(&(session.expiry, id));
            by_expiry.insert((until, id));
            session.expiry = until;
        }
        Some(session.user.clone())
    }

    fn lock(&self) -> MutexGuard<'_, TokenTable> {
        self.table.lock().expect("lock is not poisoned")
    }
}

impl TokenTable {
    fn insert(&mut self, id: TokenId, user: String, now: Instant, expiry: Instant) {
        self.remove_expired(now);
        if self.by_id.len() >= TOKENS_MAX
            && let Some((_, next)) = self.by_expiry.pop_first()
        {
            self.by_id.remove(&next);
        }
        self.by_id.insert(id, Session { user, expiry, is_used: false });
        self.by_expiry.insert((expiry, id));
    }

    fn remove_expired(&mut self, now: Instant) {
        while let Some((expiry, id)) = self.by_expiry.first().copied()
            && expiry <= now
        {
            self.by_expiry.remove(&(expiry, id));
            self.by_id.remove(&id);
        }
    }

    fn remove_user(&mut self, user: &str) {
        self.by_id.retain(|_, session| session.user != user);
        self.by_expiry.retain(|(_, id)| self.by_id.contains_key(id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(10);

    fn issue(tokens: &Tokens, user: &str, secret: &str, index: u64, now: Instant) {
        let secret_digest = bytes::Bytes::copy_from_slice(&digest(secret));
        tokens.apply(&Change::TokenIssued { user: user.to_owned(), secret_digest, index }, now);
    }

    fn user(tokens: &Tokens, token: &str, now: Instant) -> Option<String> {
        tokens.user(&Token::parse(token).unwrap(), now, || Duration::ZERO)
    }

    #[test]
    fn secret_is_16_random_letters() {
        let (one, other) = (secret(), secret());
        assert_ne!(one, other);
        assert_eq!(one.len(), 16);
        assert!(one.bytes().all(|byte| byte.is_ascii_alphabetic()));
    }

    #[test]
    fn rejects_malformed_tokens() {
        for text in ["", ".", "a", "a.", "a.b", "a.1.2", "a.-1", "a.+1", "a.18446744073709551616"] {
            assert!(Token::parse(text).is_none(), "{text}");
        }
        assert_eq!(Token::parse("abc.17").unwrap().index, 17);
    }

    #[test]
    fn use_extends_token_ttl() {
        let tokens = Tokens::new(TTL);
        let start = Instant::now();
        let at = |secs| start + Duration::from_secs(secs);
        issue(&tokens, "u", "abc", 7, start);
        assert_eq!(user(&tokens, "abc.7", at(9)), Some("u".to_owned()));
        assert_eq!(user(&tokens, "abc.8", at(9)), None);
        assert_eq!(user(&tokens, "abd.7", at(9)), None);
        assert_eq!(user(&tokens, "abc.7", at(18)), Some("u".to_owned()));
        assert_eq!(user(&tokens, "abc.7", at(28)), None);
        assert_eq!(user(&tokens, "abc.7", at(18)), None, "token was removed");
        assert!(tokens.lock().by_expiry.is_empty());
    }

    #[test]
    fn token_that_is_applied_after_its_ttl_is_invalid() {
        let (tokens, now) = (Tokens::new(TTL), Instant::now());
        let is_valid =
            |token, age| tokens.user(&Token::parse(token).unwrap(), now, || age).is_some();
        issue(&tokens, "u", "old", 1, now);
        issue(&tokens, "u", "new", 2, now);
        assert!(!is_valid("old.1", TTL) && !is_valid("old.1", Duration::ZERO));
        assert!(is_valid("new.2", TTL / 2) && is_valid("new.2", TTL));
    }

    #[test]
    fn auth_changes_invalidate_tokens() {
        let tokens = Tokens::new(TTL);
        let now = Instant::now();
        issue(&tokens, "u", "one", 1, now);
        issue(&tokens, "v", "two", 2, now);
        tokens.apply(&Change::TokensRevoked("u".to_owned()), now);
        assert_eq!(user(&tokens, "one.1", now), None);
        assert_eq!(user(&tokens, "two.2", now), Some("v".to_owned()));
        tokens.apply(&Change::Disabled, now);
        assert_eq!(user(&tokens, "two.2", now), None);
        assert!(tokens.lock().by_expiry.is_empty() && tokens.lock().by_id.is_empty());
    }
}
