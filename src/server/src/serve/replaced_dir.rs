//! A data directory that is moved, deleted or replaced while its member runs.
//!
//! The store and the log stay with their directory. Once another member's files are in its place,
//! as after a restore, the next start would lack whatever this member acknowledges. It therefore
//! exits as if it had crashed, which leaves both sets of files usable.

use serde_json::Map;

use orrery_concurrency::dependency::output::flush_all;
use orrery_data_dir::{DataDir, DirState};

/// Returns a function that tells whether `data_dir` still has this member's files. It ends the
/// process if the directory has those of another.
pub(super) fn intact_check(data_dir: &DataDir) -> impl Fn() -> bool + Send + Sync + use<> {
    let state = data_dir.state_check();
    move || match state() {
        DirState::Intact => true,
        DirState::Lost => false,
        DirState::Replaced => exit(),
    }
}

fn exit() -> ! {
    let message = "the data directory was replaced while the member ran; exiting without writing";
    orrery_telemetry::log_always("fatal", message, &Map::new());
    flush_all();
    // An ordinary exit flushes the store, whose files may have been overwritten in place.
    signal_hook::low_level::exit(1)
}
