//! `--auth-token`, `--auth-token-ttl` and `--bcrypt-cost`.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use super::{Error, Warning, raw::RawConfig};
use orrery_input::duration;
use orrery_requests::auth;

/// Authentication settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Auth {
    pub token: AuthToken,
    /// From 4 to 31.
    pub bcrypt_cost: u32,
}

/// The type of auth token to issue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuthToken {
    /// No tokens are issued.
    None,
    Simple {
        ttl: Duration,
    },
    Jwt {
        sign_method: String,
        public_key: Option<PathBuf>,
        private_key: Option<PathBuf>,
        ttl: Duration,
    },
}

const COSTS: std::ops::RangeInclusive<u32> = 4..=31;
const JWT_TTL_DEFAULT: Duration = Duration::from_mins(5);
const JWT_OPTIONS: [&str; 4] = ["sign-method", "pub-key", "priv-key", "ttl"];

pub(super) fn check(raw: &RawConfig, warnings: &mut Vec<Warning>) -> Result<Auth, Error> {
    let requested = raw.settings().bcrypt_cost;
    let cost = u32::try_from(requested).ok().filter(|cost| COSTS.contains(cost));
    if cost.is_none() {
        warnings.push(Warning::BcryptCost(requested));
    }
    let bcrypt_cost = cost.unwrap_or_else(|| auth::Options::default().bcrypt_cost);
    Ok(Auth { token: token(raw, warnings)?, bcrypt_cost })
}

fn token(raw: &RawConfig, warnings: &mut Vec<Warning>) -> Result<AuthToken, Error> {
    let invalid = Error::BadAuthToken;
    let mut parts = raw.text("auth-token").split(',');
    let kind = parts.next().unwrap_or_default();
    let mut options = BTreeMap::new();
    for part in parts {
        let (name, value) = part
            .split_once('=')
            .filter(|(_, value)| !value.contains('='))
            .ok_or_else(|| invalid("expected options as NAME=VALUE"))?;
        if options.insert(name, value).is_some() {
            return Err(invalid("duplicate option"));
        }
    }
    match kind {
        "" => Ok(AuthToken::None),
        "simple" => {
            Ok(AuthToken::Simple { ttl: Duration::from_secs(raw.settings().auth_token_ttl) })
        }
        "jwt" => {
            let mut option = |name| options.remove(name).filter(|value| !value.is_empty());
            let [sign_method, public_key, private_key, ttl] = JWT_OPTIONS.map(&mut option);
            if !options.is_empty() {
                let names = options.into_keys().map(str::to_owned);
                warnings.push(Warning::UnknownTokenOptions(names.collect()));
            }
            let ttl = ttl.map_or(Some(JWT_TTL_DEFAULT), duration::parse);
            Ok(AuthToken::Jwt {
                sign_method: sign_method.ok_or_else(|| invalid("sign-method is missing"))?.into(),
                public_key: public_key.map(PathBuf::from),
                private_key: private_key.map(PathBuf::from),
                ttl: ttl.ok_or_else(|| invalid("ttl is not a duration"))?,
            })
        }
        _ => Err(invalid("expected simple or jwt")),
    }
}
