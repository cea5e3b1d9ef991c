//! The build script of the `orrery` binary.

#![expect(clippy::print_stdout, reason = "cargo reads its instructions from standard output")]

mod commit;
mod link_order;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    commit::export();
    link_order::export()
}
