//! What each member does by itself, whether it leads or not.

pub(crate) mod addresses;
pub mod auto_compaction;
pub(crate) mod introduce;
pub(crate) mod metered_files;
pub(crate) mod retain;
pub(crate) mod whereabouts;
