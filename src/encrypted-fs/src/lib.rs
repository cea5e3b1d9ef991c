//! A RocksDB file system that encrypts table files and manifests.
//!
//! RocksDB's C API has no encryption, so the file system is in C++, and this crate has unsafe code.
//! Each file is plain, or starts with a header that names its key. A store
//! may mix both, and several keys, so it can be converted file by file while it is open.

mod ffi;
mod header;

#[cfg(test)]
mod tests;

use std::{
    ffi::CStr,
    fs::File,
    io::{self, Read},
    path::Path,
    ptr,
};

use rocksdb::{AsRawPtr, DB, Env};

use header::HEADER_BYTES;
use orrery_encryption::{KeyId, Keyring};

/// What a file's header says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    /// The file cannot hold keys or values, or is too short or too damaged to be read.
    Nothing,
    Plain,
    Encrypted(KeyId),
}

/// Returns an environment whose new files have the active key of `keys`, if there is one.
///
/// The WAL must be disabled and the info log redirected, because neither is encrypted.
pub fn environment(keys: Keyring) -> Env {
    // SAFETY: the callbacks are passed once. The result is a new `rocksdb_env_t`, which `Env` owns.
    unsafe { Env::from_raw(ffi::orrery_encrypted_env_create(&ffi::Callbacks::new(keys))) }
}

/// Reads the header of a file in a store's directory.
///
/// # Errors
/// Fails if the file cannot be read.
pub fn inspect(path: &Path) -> io::Result<Content> {
    let mut bytes = [0; HEADER_BYTES];
    if is_exempt(path) {
        return Ok(Content::Nothing);
    }
    match File::open(path)?.read_exact(&mut bytes).map(|()| header::decode(&bytes)) {
        Ok(Ok(Some(key))) => Ok(Content::Encrypted(key.id)),
        Ok(Ok(None)) => Ok(Content::Plain),
        Ok(Err(header::Corrupt)) => Ok(Content::Nothing),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(Content::Nothing),
        Err(error) => Err(error),
    }
}

/// Returns whether a file never holds keys or values. RocksDB does not rewrite some of these while
/// it runs, so they would keep an old key in use.
fn is_exempt(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    ["CURRENT", "IDENTITY", "LOCK"].contains(&&*name)
        || name.starts_with("OPTIONS-")
        || path.extension().is_some_and(|extension| extension == "log" || extension == "dbtmp")
}

/// Changes a database-wide option of an open database, for which the `rocksdb` crate has no method.
///
/// # Errors
/// Fails with RocksDB's message.
pub fn set_db_option(db: &DB, name: &CStr, value: &CStr) -> Result<(), String> {
    let (name, value, mut error) = (name.as_ptr(), value.as_ptr(), ptr::null_mut());
    // SAFETY: the database and both strings outlive the call. An error is a string that the caller
    // must free.
    unsafe {
        librocksdb_sys::rocksdb_set_db_options(db.as_raw_ptr(), 1, &name, &value, &mut error);
        if error.is_null() {
            return Ok(());
        }
        let message = CStr::from_ptr(error).to_string_lossy().into_owned();
        librocksdb_sys::rocksdb_free(error.cast());
        Err(message)
    }
}
