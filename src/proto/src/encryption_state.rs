//! The name of a member's state of encryption at rest.

use super::encryption::EncryptionStatus;

impl EncryptionStatus {
    /// Returns `off`, `encrypting`, `encrypted`, `rotating` or `decrypting`.
    pub fn state(&self) -> &'static str {
        match (self.is_enabled, self.is_rewriting) {
            (false, false) => "off",
            (false, true) => "decrypting",
            (true, false) => "encrypted",
            (true, true) if self.plaintext_bytes == 0 && self.keys.len() > 1 => "rotating",
            (true, true) => "encrypting",
        }
    }
}
