//! The option `--wait` of `dfs node drain` and `dfs disk drain`.

use crate::context::Context;
use crate::error::CliError;
use crate::{Result, arguments, format};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(clap::Args, Debug, Default)]
pub struct DrainWait {
    /// Wait until it is empty, at most this long (default: 7d)
    #[arg(
        long,
        value_name = "SECONDS",
        num_args = 0..=1,
        default_missing_value = "7d",
        value_parser = arguments::seconds::<0, 604_800>
    )]
    wait: Option<u64>,
}

/// A drain that has not ended.
pub struct Unfinished {
    pub state: String,
    /// Why it has stalled. Empty: it has not.
    pub obstacle: String,
}

impl DrainWait {
    /// Waits until `unfinished` finds nothing in what `ask` returns. False: the option was not given.
    pub async fn until_empty<T>(
        &self,
        context: &Context,
        ask: impl AsyncFn() -> Result<T>,
        unfinished: impl Fn(&T) -> Result<Option<Unfinished>>,
    ) -> Result<bool> {
        let Some(wait) = self.wait.map(Duration::from_secs) else { return Ok(false) };
        let began = Instant::now();
        let progress = context.output.activity("draining");

        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let is_over = began.elapsed() >= wait;
            let reply = match ask().await {
                // The masters may be unavailable for a while.
                Err(CliError::Failed(_)) if !is_over => continue,
                reply => reply?,
            };
            let Some(Unfinished { state: mut line, obstacle }) = unfinished(&reply)? else { return Ok(true) };

            if is_over {
                line += &format!(" after {wait:?}");
            }
            if !obstacle.is_empty() {
                line += &format!(": {}", format::name(obstacle.as_bytes()));
            }

            if is_over {
                return Err(CliError::Failed(line));
            }
            progress.set_message(line);
        }
    }
}
