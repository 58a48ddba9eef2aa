//! Erasure coding and tiers in the Admin service: commands, status, warnings and metrics.

use crate::chunks::tiers::claims::plan::Wait;
use crate::chunks::tiers::{admin, health};
use crate::leader::LeaderError;
use crate::state::forms::tiers;
use crate::subsystems::Subsystems;
use crate::time::backup_dates;
use dfs_proto::v1::{
    ChangeTierReply, ConversionStatus, ErrorCode, FormUsage, StorageStatus, TierCommand, TierRow, TierStatus,
};
use dfs_telemetry::Scrape;
use std::io;
use tonic::Status;

pub async fn change_tier(term: &Subsystems, command: TierCommand) -> Result<ChangeTierReply, Status> {
    let place = command
        .settings
        .as_ref()
        .map(|settings| format!(" {} {}", settings.location(), settings.location().endpoint));
    let text = format!(
        "tier {} {}{}",
        command.action().as_str_name().to_lowercase(),
        command.name,
        place.unwrap_or_default()
    );
    super::monitor::record_command(term, &text).await?;

    admin::run(&term.chunks, &term.tier_upkeep, command).await.map_err(|error| match error {
        LeaderError::Failed(error) if error.code == ErrorCode::ErrorInvalid => {
            Status::invalid_argument(error.message)
        }
        other => other.into(),
    })
}

pub fn status(term: &Subsystems, mut forms: Vec<FormUsage>) -> io::Result<StorageStatus> {
    let manager = &term.chunks;
    let row = tiers::read(&*manager.kv())?;
    for usage in &mut forms {
        usage.tier =
            row.get(usage.form.unwrap_or_default().tier).map(|tier| tier.name.clone()).unwrap_or_default();
    }
    let [coding, tiering] = [false, true].map(|tiering| Some(manager.conversions.queue().status(tiering)));
    Ok(StorageStatus {
        forms,
        coding,
        tiering,
        tiers: row
            .tiers
            .iter()
            .map(|tier| health::add_data_problems(manager, tier.id, tier_status(term, tier)))
            .collect(),
    })
}

/// The tiers with the leader's own errors only: callers of the Status RPC take each for a failed backup. They
/// get the problems of file data as warnings.
pub fn tiers_for_backups(term: &Subsystems) -> io::Result<Vec<TierStatus>> {
    let row = tiers::read(&*term.chunks.kv())?;
    Ok(row.tiers.iter().map(|tier| tier_status(term, tier)).collect())
}

fn tier_status(term: &Subsystems, tier: &TierRow) -> TierStatus {
    let dated = backup_dates::dated(tier);
    term.chunks.tiers.status(&dated, &term.tier_upkeep)
}

pub fn warnings(status: &StorageStatus) -> Vec<String> {
    let jobs = status.coding.iter().chain(&status.tiering).filter(|job| !job.error.is_empty());
    let mut warnings: Vec<_> = jobs.map(|job| format!("conversions are delayed: {}", job.error)).collect();
    for TierStatus { name, error, upkeep_error, awaits_adoption, .. } in &status.tiers {
        if !error.is_empty() {
            warnings.push(format!("tier {name} is unreachable: {error}"));
        } else if !upkeep_error.is_empty() {
            warnings.push(format!("tier {name}: {upkeep_error}"));
        }
        if *awaits_adoption {
            warnings.push(format!(
                "tier {name} gets no backups since the restore: once the original cluster is gone for \
                 good, run `dfs tier adopt {name}`; until then this cluster counts as a drill, whose objects \
                 the original keeps only while it runs"
            ));
        }
    }
    warnings
}

/// Says which other clusters use the tiers, and why deletions wait. `dfs tier ls` repeats these lines.
pub fn claim_warnings(term: &Subsystems) -> io::Result<Vec<String>> {
    let mut warnings = Vec::new();
    for TierRow { id, name, .. } in tiers::read(&*term.chunks.kv())?.tiers {
        if let Some(leader) = term.tier_upkeep.claimant(id).with(|watch| watch.running_copy(true)) {
            warnings.push(format!("tier {name} shares its objects with the running cluster led by {leader}"));
        }

        if let Some(leader) = term.tier_upkeep.claimant(id).with(|watch| watch.kept_leftover()) {
            warnings.push(format!(
                "tier {name} keeps what only the silent cluster led by {leader} has stored: to delete it, \
                 run `dfs tier adopt {name} --others-are-gone`, and after a restore `dfs-master forget-newer`"
            ));
        }

        match term.tier_upkeep.with(id, |state| state.wait.clone()) {
            Some(wait @ (Wait::Silent { .. } | Wait::Original { .. })) => warnings.push(format!(
                "tier {name} defers deletions: {wait}; if it is gone for good, run \
                 `dfs tier adopt {name} --others-are-gone`"
            )),
            Some(wait) => warnings.push(format!("tier {name} defers deletions: {wait}")),
            None => {}
        }
    }
    Ok(warnings)
}

pub fn scrape(scrape: &mut Scrape, status: &StorageStatus) {
    let forms =
        |value: fn(&FormUsage) -> u64| status.forms.iter().map(move |usage| (usage.name(), value(usage)));
    scrape.gauges(
        "cluster_form_live_bytes",
        "The data in use, by its form",
        "form",
        forms(|usage| usage.logical_bytes),
    );

    scrape.gauges(
        "cluster_form_stored_bytes",
        "Space on chunk daemons and in buckets, by form",
        "form",
        forms(|usage| usage.local_bytes + usage.tier_bytes),
    );

    let jobs = |value: fn(&ConversionStatus) -> u64| {
        [("erasure", &status.coding), ("tier", &status.tiering)]
            .map(|(kind, job)| (kind, job.as_ref().map_or(0, value)))
    };
    scrape.gauges(
        "cluster_conversion_pending_bytes",
        "Data that is due for another form",
        "kind",
        jobs(|job| job.waiting_bytes),
    );

    scrape.counters(
        "cluster_conversion_bytes",
        "Data converted under this leader",
        "kind",
        &jobs(|job| job.converted_bytes),
    );

    scrape.counters(
        "cluster_conversion_failures",
        "Conversions that failed under this leader",
        "kind",
        &jobs(|job| job.failed),
    );

    let tiers =
        |value: fn(&TierStatus) -> u64| status.tiers.iter().map(move |tier| (&tier.name, value(tier)));
    scrape.gauges(
        "cluster_tier_up",
        "Whether all servers can read a tier, no object is known to be at risk, and its upkeep works",
        "tier",
        tiers(|tier| (tier.error.is_empty() && tier.upkeep_error.is_empty()).into()),
    );

    scrape.gauges(
        "cluster_tier_backup_interval_seconds",
        "How often a tier gets a backup; 0: only on request",
        "tier",
        tiers(|tier| tier.settings.as_ref().map_or(0, |settings| settings.backup_every_s)),
    );

    scrape.gauges(
        "cluster_tier_backup_timestamp_seconds",
        "When the newest backup in a tier was taken",
        "tier",
        tiers(|tier| tier.backups.last().map_or(0, |backup| backup.taken_ms / 1000)),
    );
}
