//! Compiles `file_system.cc` against the headers of the RocksDB that is linked.

use std::{env, error::Error, path::Path};

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=src/file_system.cc");
    let headers = Path::new(&env::var("DEP_ROCKSDB_CARGO_MANIFEST_DIR")?).join("rocksdb/include");
    let mut build = cc::Build::new();
    // As system headers, so that only this crate's warnings are shown.
    build.cpp(true).std("c++23").flag("-isystem").flag(headers).define("NDEBUG", None);
    Ok(build.debug(false).file("src/file_system.cc").try_compile("orrery_encrypted_fs")?)
}
