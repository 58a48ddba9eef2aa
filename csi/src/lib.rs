//! The CSI driver (`docs/design/security.md`). This crate is a program, and promises no API.
//!
//! ```text
//! sidecars ── service ── controller/   volumes, snapshots and identities, through the client's facade
//! kubelet ─── service ── node/ ── staged (files) ── mounter ── one dfs-mount for each volume
//! Helm ────── chart/                   the Jobs that set a cluster up and upgrade it
//! ```

mod busy;
mod capability;
mod chart;
mod cli;
mod controller;
mod credential_file;
mod error;
mod id;
mod node;
mod service;
mod walk;

/// The generated messages and services of `proto/csi.proto`.
mod spec {
    #![allow(clippy::all, clippy::pedantic)]
    tonic::include_proto!("csi.v1");
}

pub use cli::main;
