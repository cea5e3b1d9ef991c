//! Member role names.

use super::command::Role;

impl Role {
    pub const ALL: [Role; 3] = [Role::Voter, Role::Read, Role::Witness];

    /// Returns the name used by `--role`.
    pub fn name(self) -> &'static str {
        match self {
            Role::Voter => "voter",
            Role::Read => "read",
            Role::Witness => "witness",
        }
    }

    pub fn parse(name: &str) -> Option<Role> {
        Role::ALL.into_iter().find(|role| role.name() == name)
    }
}
