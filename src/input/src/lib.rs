//! What users write: durations, sizes, text files, and the secrets in them.

pub mod duration;
pub mod lines;
pub mod secrets;
pub mod size;
pub mod small_file;
pub mod text_encoding;
