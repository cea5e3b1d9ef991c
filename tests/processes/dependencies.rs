//! Members whose dependencies are hung, slow or full. See docs/explain/dependencies.md.

mod audit;
mod cpu;
mod files;
mod member;
mod services;
mod shutdown;
mod traces;
