//! Shell completions and man pages, generated from the command line's definition.

use crate::error::About;
use crate::output::Output;
use crate::{Result, json};
use clap_complete::Shell;
use std::path::Path;

pub fn script(output: Output, mut command: clap::Command, shell: Shell) -> Result {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, "dfs", &mut script);
    let script = String::from_utf8_lossy(&script).into_owned();
    if output.json { output.value(&json::Completions { script }) } else { output.text(&script) }
}

pub fn man_pages(command: clap::Command, dir: &Path) -> Result {
    clap_mangen::generate_to(command, dir).about(dir.display())
}
