//! Member startup: wires the components together and dispatches peer requests.

pub(crate) mod applied_state;
pub(crate) mod apply_notifier;
pub(crate) mod metered_fs;
pub(crate) mod peer_requests;
pub(crate) mod peers;
pub(crate) mod roles;
pub(crate) mod start;
