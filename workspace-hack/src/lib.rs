//! Unifies the features of dependencies; see `Cargo.toml`.
