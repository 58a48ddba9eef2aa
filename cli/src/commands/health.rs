//! `dfs health`: the cluster's state as one line and an exit status.

use crate::context::Context;
use crate::error::CliError;
use crate::{Result, format, json};
use dfs_proto::monitor::health::{Health, overview_problems};
use dfs_proto::monitor::status::tier_error;
use dfs_proto::v1::{OverviewReply, OverviewRequest};

/// A tier often fails for a cause that no count shows, such as a wrong clock.
fn problems_with_causes(overview: &OverviewReply) -> Vec<(Health, String)> {
    let tiers = overview
        .status
        .iter()
        .filter_map(|status| status.storage.as_ref())
        .flat_map(|storage| &storage.tiers);
    let causes = tiers.filter_map(|tier| Some(format!("tier {}: {}", tier.name, tier_error(tier)?)));

    let mut problems = overview_problems(overview);
    problems.extend(causes.map(|cause| (Health::Degraded, cause)));
    problems
}

pub async fn run(context: &Context) -> Result {
    let (problems, open_alerts) = match context.overview(OverviewRequest::default()).await {
        Ok(overview) => (problems_with_causes(&overview), overview.status.map(|status| status.open_alerts)),
        Err(CliError::Failed(cause)) => (vec![(Health::Unavailable, cause)], None),
        Err(error) => return Err(error),
    };

    let (word, result) = match problems.first().map_or(Health::Healthy, |(health, _)| *health) {
        Health::Healthy => ("healthy", Ok(())),
        Health::Degraded => ("degraded", Err(CliError::Reported)),
        Health::Unavailable => ("unavailable", Err(CliError::Unavailable)),
    };

    let mut notes: Vec<String> = problems.into_iter().map(|(_, text)| text).collect();
    let line = if context.output.json {
        crate::output::json_line(&json::Health { status: word, problems: notes, open_alerts })?
    } else {
        notes.extend(
            open_alerts.filter(|open| *open > 0).map(|open| format!("open intrusion alerts: {open}")),
        );
        if notes.is_empty() {
            format!("{word}\n")
        } else {
            format!("{word} ({})\n", format::name(notes.join("; ").as_bytes()))
        }
    };
    result.and(context.output.text(&line))
}
