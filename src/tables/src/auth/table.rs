//! Storage of users and roles (in etcd's encoding) and of the auth status.

use bytes::Bytes;
use prost::Message;

use orrery_proto::authpb::{Role, User};
use orrery_storage::{
    Batch, Error, Rows,
    tables::{MetaKey, Table},
};

/// The auth enabled flag and the auth revision, which counts user, role and permission changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct State {
    pub enabled: bool,
    /// Starts at 1, as in etcd.
    pub revision: u64,
}

impl State {
    const INITIAL: State = State { enabled: false, revision: 1 };

    pub fn read(rows: &dyn Rows) -> Result<State, Error> {
        let Some(row) = rows.get(Table::Meta, &MetaKey::Auth.key())? else {
            return Ok(State::INITIAL);
        };
        State::decode(&row).ok_or_else(|| Table::Meta.corrupt("auth status"))
    }

    pub fn put(self, batch: &mut Batch<'_>) {
        batch.put(Table::Meta, &MetaKey::Auth.key(), self.encode());
    }

    fn encode(self) -> Vec<u8> {
        [&[u8::from(self.enabled)], &self.revision.to_be_bytes()[..]].concat()
    }

    fn decode(row: &[u8]) -> Option<State> {
        let (enabled, revision) = row.split_first()?;
        let enabled = match enabled {
            0 => false,
            1 => true,
            _ => return None,
        };
        Some(State { enabled, revision: u64::from_be_bytes(revision.try_into().ok()?) })
    }
}

pub fn user(rows: &dyn Rows, name: &str) -> Result<Option<User>, Error> {
    get(rows, Table::Users, name)
}

pub fn role(rows: &dyn Rows, name: &str) -> Result<Option<Role>, Error> {
    get(rows, Table::Roles, name)
}

/// Returns all users, sorted by name.
pub fn users(rows: &dyn Rows) -> Result<Vec<User>, Error> {
    all(rows, Table::Users)
}

/// Returns all roles, sorted by name.
pub fn roles(rows: &dyn Rows) -> Result<Vec<Role>, Error> {
    all(rows, Table::Roles)
}

/// Returns the memory, in bytes, of one user, role, permission or granted role that is encoded in
/// `encoded_len` bytes. Each member holds it in its rules, and twice while it replaces them.
pub fn entry_bytes(encoded_len: usize) -> usize {
    256 + 4 * encoded_len
}

/// Returns the sum of [`entry_bytes`] over all users and roles and their entries.
pub fn total_bytes(rows: &dyn Rows) -> Result<usize, Error> {
    let bytes = |encoded_len, entries: usize| entry_bytes(encoded_len) + entries * entry_bytes(0);
    let of_users = users(rows)?.into_iter().map(|it| bytes(it.encoded_len(), it.roles.len()));
    let of_role = |role: Role| bytes(role.encoded_len(), role.key_permission.len());
    Ok(of_users.chain(roles(rows)?.into_iter().map(of_role)).sum())
}

pub fn put_user(batch: &mut Batch<'_>, user: &User) {
    batch.put(Table::Users, &user.name, user.encode_to_vec());
}

pub fn put_role(batch: &mut Batch<'_>, role: &Role) {
    batch.put(Table::Roles, &role.name, role.encode_to_vec());
}

pub fn remove_user(batch: &mut Batch<'_>, name: &str) {
    batch.delete(Table::Users, name.as_bytes());
}

pub fn remove_role(batch: &mut Batch<'_>, name: &str) {
    batch.delete(Table::Roles, name.as_bytes());
}

fn get<M: Message + Default>(rows: &dyn Rows, table: Table, key: &str) -> Result<Option<M>, Error> {
    rows.get(table, key.as_bytes())?.map(|row| decode(table, row)).transpose()
}

fn all<M: Message + Default>(rows: &dyn Rows, table: Table) -> Result<Vec<M>, Error> {
    let mut cursor = rows.cursor(table);
    cursor.seek(&[])?;
    let mut items = Vec::new();
    while let Some((_, row)) = cursor.row() {
        items.push(decode(table, Bytes::copy_from_slice(row))?);
        cursor.step()?;
    }
    Ok(items)
}

fn decode<M: Message + Default>(table: Table, row: Bytes) -> Result<M, Error> {
    M::decode(row).map_err(|error| table.corrupt(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_round_trips() {
        for state in [State::INITIAL, State { enabled: true, revision: u64::MAX }] {
            assert_eq!(State::decode(&state.encode()), Some(state));
        }
        for row in [&[][..], &[1], &[2, 0, 0, 0, 0, 0, 0, 0, 1], &[0; 10]] {
            assert_eq!(State::decode(row), None, "{row:?}");
        }
    }
}
