//! `dfs doctor`: checks this machine and its connection to the cluster. It changes nothing.

use crate::context::Context;
use crate::error::{About, CliError};
use crate::json::Finding;
use crate::output::table;
use crate::{Result, cluster_status, format, json, machine};
use dfs_client::discovery::mount_table;
use dfs_client::mount_ioctl::Description;
use dfs_client::v1::{OverviewReply, OverviewRequest, Role, StatusReply, StatusRequest};
use dfs_proto::access::Authentication;
use dfs_proto::monitor::health;
use dfs_proto::monitor::status::is_upgrade_available;
use dfs_proto::posix::time::skew_warning;
use dfs_transport::tls::MutualTls;
use dfs_transport::tls::known_masters::KnownMasters;
use futures::StreamExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const OLDEST_KERNEL: [u32; 2] = [5, 15];
/// The first that can map a direct descriptor shared, which `cache=exact` needs.
const EXACT_READS_KERNEL: [u32; 2] = [6, 6];
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const PARALLEL_CONNECTS: usize = 64;
/// From this many files, sled takes minutes to rebuild after a power loss.
const MANY_FILES: u64 = 5_000_000;
const FAILED: &str = "failed";
const NEW_CREDENTIAL: &str =
    "get a new credential with `dfs access create` or `dfs cluster join`, and name it in DFS_CREDENTIAL";
const ASK_FOR_CREDENTIAL: &str =
    "ask an admin for a credential of your own (`dfs user add`), and name it in DFS_CREDENTIAL";
const SET_CLOCK: &str = "on that machine and the masters, run: timedatectl set-ntp true";

#[derive(Default)]
struct Report(Vec<Finding>);

pub async fn run(context: &mut Context) -> Result {
    let mut report = Report::default();
    let progress = context.output.activity("checking");
    report.check_kernel(&std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default());
    report.check_fuse()?;
    report.check_programs();

    if let Err(error) = context.fall_back_to_mount(&[]).await {
        report.fail("credential", error.line().unwrap_or_default(), ASK_FOR_CREDENTIAL);
    } else if let Err(error) = report.check_connection(context).await {
        let fix = if context.choices.load_settings(&context.env).is_err_and(|unusable| unusable.is_closed) {
            "ask an admin to mount the cluster here: on a mount you need no credential"
        } else {
            "correct the setting, or create one with `dfs cluster join` or `dfs local up`"
        };
        report.fail("settings", error.line().unwrap_or_default(), fix);
    }

    if context.through_mount.is_some() {
        report.refer_to_admin();
    }

    progress.finish_and_clear();
    let is_ok = report.0.iter().all(|finding| finding.status != FAILED);
    if context.output.json {
        context.output.value(&json::Diagnosis { ok: is_ok, checks: report.0 })?;
    } else {
        let mut rows = Vec::new();
        for Finding { check, status, detail, fix } in report.0 {
            rows.push(vec![status.to_owned(), check.to_owned(), format::name(detail.as_bytes())]);
            rows.extend(fix.map(|fix| {
                vec![String::new(), String::new(), format!("fix: {}", format::name(fix.as_bytes()))]
            }));
        }
        context.output.text(&table(&["", "", ""], &rows))?;
    }

    if is_ok { Ok(()) } else { Err(CliError::Reported) }
}

impl Report {
    /// Records success, unless the check has found a problem.
    fn otherwise_ok(&mut self, check: &'static str, detail: &str) {
        if self.0.iter().all(|finding| finding.check != check) {
            self.0.push(Finding { check, status: "ok", detail: detail.to_owned(), fix: None });
        }
    }

    fn warn(&mut self, check: &'static str, detail: &str, fix: &str) {
        self.0.push(Finding {
            check,
            status: "warning",
            detail: detail.to_owned(),
            fix: Some(fix.to_owned()),
        });
    }

    fn fail(&mut self, check: &'static str, detail: &str, fix: &str) {
        self.0.push(Finding { check, status: FAILED, detail: detail.to_owned(), fix: Some(fix.to_owned()) });
    }

    /// For a user who can change neither this machine nor the servers.
    fn refer_to_admin(&mut self) {
        // The user has a mount already.
        self.0.retain(|finding| finding.check != "FUSE");
        for fix in self.0.iter_mut().filter_map(|finding| finding.fix.as_mut()) {
            fix.insert_str(0, "ask an admin to ");
        }
    }

    fn check_kernel(&mut self, release: &str) {
        let numbers =
            release.split(|c: char| !c.is_ascii_digit()).map_while(|number| number.parse::<u32>().ok());
        let detail = format!("Linux {}", release.trim());
        if numbers.clone().lt(OLDEST_KERNEL) {
            self.warn("kernel", &detail, "install Linux 5.15 or later, to mount on this machine");
        } else if numbers.lt(EXACT_READS_KERNEL) {
            let detail = format!(
                "{detail} lacks exact reads: mounts use cache=kernel, so a read can return zeroes \
                 or end early while another mount changes the file's size"
            );
            self.warn("kernel", &detail, "install Linux 6.6 or later");
        }
        self.otherwise_ok("kernel", &detail);
    }

    fn check_fuse(&mut self) -> Result {
        // Servers and this command work without it.
        if let Some((problem, fix)) = machine::fuse_problem() {
            self.warn("FUSE", &format!("cannot mount: {problem}"), fix);
        }
        self.otherwise_ok("FUSE", "/dev/fuse can be opened");

        for point in mount_table::dfs_mounts().about(dfs_env::mountinfo::OWN)? {
            match machine::probe_mount(&point).map_err(|error| error.kind()) {
                Err(std::io::ErrorKind::NotConnected) => {
                    let fix =
                        format!("run `dfs-mount --unmount {}`, and mount it again", machine::quoted(&point));
                    self.warn("mounts", &format!("the process of {} has ended", point.display()), &fix);
                }
                Err(std::io::ErrorKind::TimedOut) => self.warn(
                    "mounts",
                    &format!("{} does not answer", point.display()),
                    "check its cluster and its log",
                ),
                Err(_) => {}
                Ok(()) => {
                    // This user may not be allowed to open it.
                    if let Ok(description) = machine::describe_mount(&point) {
                        self.note_sync(&point, &description);
                    }
                }
            }
        }

        Ok(())
    }

    /// It is no warning: on most kernels nothing can be done about it.
    fn note_sync(&mut self, point: &Path, mount: &Description) {
        let point = point.display();
        let cause = if mount.is_sync_offered {
            "it has the option recover, or an earlier release mounted it"
        } else {
            "the kernel does not pass them on"
        };
        let detail = if mount.gets_sync {
            format!("sync and syncfs flush {point}")
        } else {
            format!("sync and syncfs do not flush {point}, because {cause}: use `dfs sync`")
        };
        self.0.push(Finding { check: "sync", status: "ok", detail, fix: None });
    }

    fn check_programs(&mut self) {
        let own = env!("CARGO_PKG_VERSION");
        let mut found = vec!["dfs"];
        for name in ["dfs-mount", "dfs-master", "dfs-chunkd", "dfs-gateway"] {
            let Some(path) = machine::program(name) else { continue };
            let version = machine::output(Command::new(&path).arg("--version"))
                .unwrap_or_else(|error| error.to_string());
            if version.split_whitespace().last() != Some(own) {
                self.warn(
                    "programs",
                    &format!("{}: {}, but dfs is {own}", path.display(), version.trim()),
                    "install all programs from one release",
                );
            }
            found.push(name);
        }

        self.otherwise_ok("programs", &format!("version {own} of {}", found.join(", ")));
    }

    /// An error is one of the settings.
    async fn check_connection(&mut self, context: &Context) -> Result {
        let config = context.config()?;
        let network = context.network()?;
        self.otherwise_ok("settings", &format!("masters {}", config.masters.join(", ")));

        let is_public =
            |file: &Path| file.metadata().is_ok_and(|found| found.permissions().mode() & 0o007 != 0);
        let credential_file = config.authority_file.as_ref().filter(|_| MutualTls::of(&network).is_some());
        if let Some(file) = credential_file.filter(|file| is_public(file)) {
            self.warn(
                "credential",
                &format!("all users can read {}", file.display()),
                &format!("run: chmod o= {}", machine::quoted(file)),
            );
        }

        // A configured master may have been replaced since.
        let known = KnownMasters::new(&network, &config.masters);
        known.load().await;
        let members = known.members();
        if self.check_ports("master", members.iter()).await == 0 && members == config.masters {
            return Ok(());
        }

        let subject = MutualTls::of(&network).map(|tls| tls.credential().subject.clone());
        let is_admin = subject.as_ref().is_none_or(|subject| subject.role == Role::Admin);
        let asked_ms = context.env.clock.system_ms();
        let answer = if is_admin {
            context
                .admin()?
                .status(StatusRequest::default())
                .await
                .map(Some)
                .map_err(|failure| (failure.is_refused(), failure.to_string()))
        } else {
            context
                .with_remote(async |_| Ok(None))
                .await
                .map_err(|error| (true, error.line().unwrap_or_default().to_owned()))
        };

        if let Some((point, _)) = &context.through_mount {
            let point = point.display();
            match answer {
                Ok(_) => {
                    self.otherwise_ok("credential", &format!("none needed: you have your rights on {point}"));
                }
                Err((_, cause)) => self.fail("cluster", &cause, "run `dfs doctor` on a master"),
            }
            return Ok(());
        }

        let status = match answer {
            Ok(status) => status,
            Err((is_refused, cause)) => {
                let (check, fix) = if is_refused && subject.is_some_and(|subject| subject.role == Role::User)
                {
                    ("credential", ASK_FOR_CREDENTIAL)
                } else if is_refused {
                    ("credential", NEW_CREDENTIAL)
                } else {
                    ("cluster", "start a majority of the masters, and check their logs")
                };
                self.fail(check, &cause, fix);
                return Ok(());
            }
        };

        if let Some(subject) = subject {
            let until = format::utc_time_if_set(subject.expires_ms).unwrap_or_default();
            self.otherwise_ok(
                "credential",
                &format!("{} ({}), with a certificate until {until}", subject.name, subject.role.name()),
            );
        }

        let Some(status) = status else {
            self.warn(
                "cluster",
                "clocks, versions and chunk daemons were not checked",
                "run this again with an admin credential",
            );
            return Ok(());
        };

        self.check_clocks(
            &status,
            cluster_status::own_clock_warning(status.now_ms, asked_ms, context.env.clock.system_ms()),
        );

        self.check_backups(context, &status).await;

        let masters = status.masters.iter().map(|master| &master.address);
        self.check_ports("master", masters.filter(|address| !members.contains(address))).await;

        self.check_ports("chunkd", status.nodes.iter().map(|node| &node.address)).await;
        self.otherwise_ok(
            "ports",
            &format!(
                "{} masters and {} chunk daemons accept connections",
                status.masters.len(),
                status.nodes.len()
            ),
        );

        self.check_cluster(&status);
        self.check_health(context).await;
        Ok(())
    }

    async fn check_backups(&mut self, context: &Context, status: &StatusReply) {
        match context.overview(Default::default()).await.map(|overview| overview.backups) {
            Ok(Some(backups)) => {
                if !backups.warning.is_empty() {
                    self.warn("backups", &backups.warning, "follow docs/operations/backup.md");
                }
                if super::backup::is_on_one_machine(status, &backups) {
                    let fix = "add a chunk daemon on another, or keep a file of `dfs-master backup` there";
                    self.warn("backups", "the metadata and its automatic backups are on one machine", fix);
                }
                self.otherwise_ok("backups", &super::backup::summary(&backups));
            }
            Ok(None) => self.warn("backups", "the leader takes no automatic backups", "upgrade dfs-master"),
            Err(error) => self.warn("backups", error.line().unwrap_or_default(), "run this again"),
        }
    }

    /// Returns how many of the addresses accept a connection.
    async fn check_ports(&mut self, role: &str, addresses: impl Iterator<Item = &String>) -> usize {
        let connect = async |address| {
            (address, tokio::time::timeout(CONNECT_TIMEOUT, tokio::net::TcpStream::connect(address)).await)
        };
        let mut attempts = futures::stream::iter(addresses).map(connect).buffered(PARALLEL_CONNECTS);
        let mut open = 0;

        while let Some((address, result)) = attempts.next().await {
            match result.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                Ok(_) => open += 1,
                Err(error) => {
                    let fix = format!(
                        "start dfs-{role} there, check that its name resolves, \
                         and open its TCP port to this machine"
                    );
                    self.fail("ports", &format!("{address}: {error}"), &fix);
                }
            }
        }

        open
    }

    fn check_clocks(&mut self, status: &StatusReply, own: Option<String>) {
        let masters = status.masters.iter().map(|master| (&master.address, master.clock_offset_ms));
        let servers = masters.chain(status.nodes.iter().map(|node| (&node.address, node.clock_offset_ms)));
        for warning in servers.filter_map(|(address, offset_ms)| skew_warning(address, offset_ms?)).chain(own)
        {
            self.warn("clocks", &warning, SET_CLOCK);
        }
        self.otherwise_ok("clocks", "this machine and the servers agree with the leader");
    }

    fn check_cluster(&mut self, status: &StatusReply) {
        let newest = dfs_proto::FeatureLevel::NEWEST.get();
        for blocker in &status.upgrade_blockers {
            self.warn("versions", blocker, "upgrade or start that server");
        }
        if is_upgrade_available(status) {
            self.warn(
                "versions",
                &format!("feature level {} is available", status.max_level),
                "read the upgrade notes, then run: dfs cluster upgrade",
            );
        }

        if status.max_level != newest {
            self.warn(
                "versions",
                &format!(
                    "the leader supports feature level {}, and this program {newest}",
                    status.max_level.max(1)
                ),
                "upgrade the older one",
            );
        }

        self.otherwise_ok("versions", &format!("all servers run at feature level {}", status.level));
        if status.authentication != Authentication::Required.name() {
            self.warn(
                "credential",
                "the cluster accepts clients without a credential",
                "follow docs/operations/secure.md",
            );
        }
    }

    fn check_engines(&mut self, overview: &OverviewReply) {
        let Some(status) = &overview.status else { return };
        let mut known = Vec::new();

        for (index, master) in status.masters.iter().enumerate() {
            let engine = match overview.master_engines.get(index) {
                Some(engine) if !engine.is_empty() => engine.as_str(),
                _ => "unknown",
            };
            known.push(format!("master {}: {engine}", master.id));

            if engine == "sled" && status.files >= MANY_FILES {
                let detail = format!(
                    "master {} stores {} files in sled, and must rebuild them all after a power loss",
                    master.id, status.files
                );
                let fix = "set state_engine = \"fjall\" and restart it: see docs/operations/size.md";
                self.warn("engines", &detail, fix);
            }
        }
        self.otherwise_ok("engines", &known.join(", "));
    }

    async fn check_health(&mut self, context: &Context) {
        let problems = match context.overview(OverviewRequest::default()).await {
            Ok(overview) => {
                self.check_engines(&overview);
                health::overview_problems(&overview)
            }
            Err(_) => vec![(health::Health::Unavailable, "the leader no longer answers".to_owned())],
        };

        for (_, problem) in problems {
            self.fail(
                "cluster",
                &problem,
                "run `dfs status`, and look up its warnings in docs/operations/troubleshooting.md",
            );
        }
        self.otherwise_ok("cluster", "healthy");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_client::v1::MasterStatus;

    fn engine_findings(files: u64, engines: &[&str]) -> Vec<Finding> {
        let masters = (1..=3).map(|id| MasterStatus { id, leader: id == 1, ..Default::default() }).collect();
        let mut overview = OverviewReply::default();
        overview.status = Some(StatusReply { files, masters, ..Default::default() });
        overview.master_engines = engines.iter().map(|engine| (*engine).to_owned()).collect();

        let mut report = Report::default();
        report.check_engines(&overview);
        report.0
    }

    #[test]
    fn a_kernel_before_6_6_is_told_what_it_lacks() {
        let finding = |release: &str| {
            let mut report = Report::default();
            report.check_kernel(release);
            report.0.remove(0)
        };

        let old = finding("6.1.0-28-amd64\n");
        assert_eq!(old.status, "warning");
        assert!(old.detail.contains("lacks exact reads") && old.detail.contains("cache=kernel"));
        assert!(finding("5.10.0").fix.unwrap().contains("5.15"));
        assert_eq!([finding("6.6.0").status, finding("6.12.9").status, finding("7.0").status], ["ok"; 3]);
    }

    #[test]
    fn only_a_master_with_many_files_in_sled_is_advised_to_change() {
        assert_eq!(engine_findings(MANY_FILES - 1, &["sled"; 3])[0].status, "ok");
        assert_eq!(engine_findings(MANY_FILES, &["fjall"; 3])[0].status, "ok");

        let mixed = engine_findings(MANY_FILES, &["fjall", "sled", ""]);
        assert_eq!((mixed.len(), mixed[0].status), (1, "warning"));
        assert!(mixed[0].detail.starts_with("master 2 "));
    }
}
