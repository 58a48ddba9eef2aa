//! Runs another program of the image.

use super::error::{Error, Result};
use tokio::process::Command;

pub async fn run(command: &mut Command) -> Result<()> {
    let output = command.kill_on_drop(true).output().await?;
    if output.status.success() {
        return Ok(());
    }

    let errors = String::from_utf8_lossy(&output.stderr);
    Err(Error::Program(errors.lines().last().map_or_else(|| output.status.to_string(), str::to_owned)))
}
