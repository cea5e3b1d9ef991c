//! The build script of the `orrery` binary.

#![expect(clippy::print_stdout, reason = "cargo reads its instructions from standard output")]

mod commit;
#[path = "../layout/build.rs"]
mod layout;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    commit::export();
    layout::link_in_order()
}
