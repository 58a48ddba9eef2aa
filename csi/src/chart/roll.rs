//! Replaces the outdated pods of StatefulSets, each when `dfs node ok-to-stop` allows it.
//!
//! Kubernetes cannot do that itself: a `preStop` hook delays a stop only until the grace period ends.

use super::api::Api;
use super::error::Result;
use super::plan::{State, Step, next_step};
use super::program;
use std::time::{Duration, Instant};
use tokio::process::Command;

const INTERVAL: Duration = Duration::from_secs(2);

#[derive(clap::Args)]
pub struct Options {
    /// The StatefulSets, in order. Each has a Service of its name
    #[arg(required = true)]
    sets: Vec<String>,
    /// The domain of those Services
    #[arg(long)]
    domain: String,
    /// How long all pods must have been ready before the next one stops, so that cached addresses expire
    #[arg(long, value_name = "SECONDS")]
    pause: u64,
}

#[derive(PartialEq)]
struct Pod {
    name: String,
    version: String,
    state: State,
}

enum Progress {
    Done,
    /// With a line for the log.
    Ongoing(String),
}

struct Roll<'a> {
    api: &'a Api,
    options: &'a Options,
    set: &'a str,
    states: Vec<State>,
    states_since: Instant,
}

impl Roll<'_> {
    /// None until Kubernetes has computed the new revision.
    async fn pods(&self) -> Result<Option<Vec<Pod>>> {
        let set = self.api.stateful_set(self.set).await?;
        if set["status"]["observedGeneration"] != set["metadata"]["generation"] {
            return Ok(None);
        }

        let mut pods = Vec::new();
        for number in 1..=set["spec"]["replicas"].as_u64().unwrap_or(1) {
            let name = format!("{}-{number}", self.set);
            let pod = self.api.pod(&name).await?.unwrap_or_default();
            let version = pod["metadata"]["resourceVersion"].as_str().unwrap_or_default().to_owned();
            pods.push(Pod { name, version, state: State::of(&pod, &set["status"]["updateRevision"]) });
        }
        Ok(Some(pods))
    }

    fn time_unchanged(&mut self, pods: &[Pod]) -> Duration {
        let states: Vec<_> = pods.iter().map(|pod| pod.state).collect();
        if states != self.states {
            self.states = states;
            self.states_since = Instant::now();
        }
        self.states_since.elapsed()
    }

    async fn advance(&mut self) -> Result<Progress> {
        let wait_for = |what: &str| Ok(Progress::Ongoing(format!("waiting for {what}")));
        let Some(pods) = self.pods().await? else { return wait_for("the new revision") };
        let unchanged = self.time_unchanged(&pods);

        let pod = match next_step(&self.states, unchanged) {
            None => return Ok(Progress::Done),
            Some(Step::Await(index)) => return wait_for(&format!("{} to be ready", pods[index].name)),
            Some(Step::Replace(index)) => &pods[index],
            Some(Step::ReplaceIfOkToStop(_)) if unchanged.as_secs() < self.options.pause => {
                return wait_for("cached addresses to expire");
            }
            Some(Step::ReplaceIfOkToStop(index)) => {
                let host = format!("{}.{}.{}", pods[index].name, self.set, self.options.domain);
                if let Err(refusal) =
                    program::run(Command::new("dfs").args(["node", "ok-to-stop", &host])).await
                {
                    return wait_for(&format!("ok-to-stop of {}: {refusal}", pods[index].name));
                }
                // The check can take minutes, in which another pod may have been evicted.
                if self.pods().await?.as_ref() != Some(&pods) {
                    return wait_for("the pods to settle");
                }
                &pods[index]
            }
        };

        self.api.delete_pod(&pod.name, &pod.version).await?;
        Ok(Progress::Ongoing(format!("replacing {}", pod.name)))
    }
}

/// It waits until the pod is stopped, which the Job's deadline does.
pub async fn run(options: &Options) -> Result<()> {
    let api = Api::of_this_pod()?;
    for set in &options.sets {
        let mut roll = Roll { api: &api, options, set, states: Vec::new(), states_since: Instant::now() };
        let mut last_line = String::new();
        loop {
            let line = match roll.advance().await {
                Ok(Progress::Done) => break,
                Ok(Progress::Ongoing(line)) => line,
                Err(error) => error.to_string(),
            };
            if line != last_line {
                tracing::info!("{line}");
                last_line = line;
            }
            tokio::time::sleep(INTERVAL).await;
        }
        tracing::info!("all pods of {set} are updated and ready");
    }
    Ok(())
}
