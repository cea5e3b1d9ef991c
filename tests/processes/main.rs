//! Integration tests that run real server processes on loopback.

mod auth;
mod cluster;
mod command_line;
mod conformance;
mod consistency;
mod data_fixture;
mod dependencies;
mod gateway;
mod links;
mod metrics;
mod prometheus;
mod reference;
mod regions;
mod secure_clients;
mod status;
mod traces;
mod up;
