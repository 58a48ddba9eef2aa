//! Writes the settings, keys and credentials that a home lacks.

use super::gateway::{self, GATEWAY, LISTENERS};
use super::home::{Home, names, pairs, setting};
use super::options::Up;
use super::process::{self, Environment, MOUNT};
use crate::error::{About, CliError, print_error};
use crate::machine_files::{list, quoted};
use crate::{Result, machine};
use dfs_client::discovery;
use nix::unistd::{getegid, geteuid};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, Permissions};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, symlink};
use std::path::Path;
use std::time::Duration;

/// Both are below the ports that the kernel gives to outgoing connections.
const SERVER_PORTS: Range<u16> = 10_000..30_000;
const METRICS_PORTS: Range<u16> = 30_000..32_768;
/// A credential lasts a year, and renews itself only while it is used.
const REISSUE_AFTER: Duration = Duration::from_secs(300 * 86_400);

/// The size and kind of a cluster: from its home, else from the command line, else the defaults.
pub struct Shape {
    pub masters: u32,
    pub chunkds: u32,
    pub replicas: u32,
    chunk_size: String,
    tls: bool,
    pub encrypt: bool,
}

impl Shape {
    pub fn of(args: &Up, home: &Path) -> Result<Self> {
        let file = home.join("settings");
        let shown = home.display();
        let stored = pairs(&file)?;
        let is_new = !file.exists();
        let refuse = |difference: &str| {
            CliError::Usage(format!(
                "{shown} was made {difference}; a different cluster needs another --home"
            ))
        };

        let settle = |key: &str, given: Option<String>, default: &str| match (stored.get(key), given) {
            (Some(old), Some(new)) if *old != new => {
                Err(refuse(&format!("with --{} {old}", key.replace('_', "-"))))
            }
            (old, new) => Ok(old.cloned().or(new).unwrap_or_else(|| default.to_owned())),
        };

        let number =
            |text: String| text.parse::<u32>().map_err(|cause| CliError::failed(file.display(), cause));
        let existing = u32::try_from(names(home, "chunkd").len()).unwrap_or(u32::MAX);
        let chunkds = args.chunkds.unwrap_or(if existing == 0 { 3 } else { existing });

        // Without the option, clap passes on the addresses in DFS_MASTERS.
        let masters = args.masters.clone().filter(|text| text.parse::<u32>().is_ok());
        let shape = Self {
            masters: number(settle("masters", masters, "1")?)?,
            chunkds,
            replicas: number(settle(
                "replicas",
                args.replicas.map(|count| count.to_string()),
                &chunkds.min(3).to_string(),
            )?)?,
            chunk_size: settle("chunk_size", args.chunk_size.clone(), "64MiB")?,
            tls: settle("tls", args.tls.then(|| "true".to_owned()), "false")? == "true",
            encrypt: args.encrypt || (is_new && std::env::var("DFS_ENCRYPT").is_ok_and(|value| value == "1")),
        };

        let problem = if is_new && shape.replicas > chunkds {
            format!("--replicas {} needs at least that many --chunkds, not {chunkds}", shape.replicas)
        } else if chunkds < existing {
            format!("{shown} has {existing} chunk daemons; `dfs node drain` takes one out of use")
        } else if !is_new && args.encrypt && setting(home, "master-1", "encrypt") != Some(true.into()) {
            format!("{shown} was made without --encrypt; start it without, and run: dfs keys enable")
        } else if args.open && authenticates(home) {
            return Err(refuse("without --open"));
        } else {
            return Ok(shape);
        };
        Err(CliError::Usage(problem))
    }

    fn tls_line(&self) -> &str {
        if self.tls { "tls = true\n" } else { "" }
    }
}

fn authenticates(home: &Path) -> bool {
    names(home, "master")
        .iter()
        .any(|name| setting(home, name, "authentication").is_some_and(|mode| mode != "off".into()))
}

pub fn complete(home: &Home, shape: &Shape, args: &Up) -> Result<Environment> {
    let path = |name: &str| home.dir.join(name).display().to_string();
    let listens = home
        .servers()
        .into_iter()
        .filter_map(|name| dfs_proto::address::port(setting(&home.dir, &name, "listen")?.as_str()?));
    let gateway_ports =
        LISTENERS.iter().filter_map(|(name, _)| dfs_proto::address::port(&gateway::address(home, name)?));

    let mut ports = Ports(listens.chain(gateway_ports).collect());
    if !home.dir.join("settings").exists() {
        write_masters(home, shape, args.open, &mut ports)?;
    }

    let masters = home.masters();
    let is_secure = authenticates(&home.dir);
    for name in (1..=shape.chunkds).map(|number| format!("chunkd-{number}")) {
        let secret = if is_secure {
            format!(
                "credential = {}",
                quoted(ensure_credential(home, &name, "chunkd", &format!("conf/{name}.credential"))?)
            )
        } else {
            format!("cluster_key_file = {}", quoted(path("cluster.key")))
        };

        if !home.config(&name).exists() {
            let port = ports.take(SERVER_PORTS)?;
            let masters = list(&masters);
            let data = list(&[path(&format!("data/{name}"))]);
            let text = format!(
                "listen = \"127.0.0.1:{port}\"\nmasters = {masters}\n\
                 data = {data}\n{secret}\n{}host = \"{name}\"\n",
                shape.tls_line()
            );
            home.write(home.config(&name), 0o644, text)?;
        }
    }

    if shape.tls {
        home.write("authority.pem", 0o644, master_command(home, &["authority"])?)?;
    }

    let credential = if is_secure {
        ensure_credential(home, "admin", "admin", "admin.credential")?
    } else {
        String::new()
    };
    if let Err(error) = link_credential(&masters, &credential) {
        print_error(&format!(
            "warning: clients need DFS_CREDENTIAL from cluster.env: cannot link it in ~/.config/dfs: {error}"
        ));
    }

    let mut processes = home.servers();
    processes.extend((!args.no_mount || process::find(home, MOUNT).is_some()).then(|| MOUNT.to_owned()));
    let has_gateway = is_secure && !args.no_gateway && machine::program("dfs-gateway").is_some();
    if has_gateway {
        write_gateway(home, &mut ports)?;
        processes.push(GATEWAY.to_owned());
    }

    let metrics_ports = metrics_ports(home, &processes, &mut ports)?;
    let urls = processes
        .iter()
        .filter_map(|name| Some(format!("http://127.0.0.1:{}/metrics", metrics_ports.get(name)?)));

    // An empty value overrides the machine's settings, which may be those of another cluster.
    let mut variables = BTreeMap::from([
        ("DFS_MASTERS", masters.join(",")),
        ("DFS_AUTHORITY", if shape.tls { path("authority.pem") } else { String::new() }),
        ("DFS_CLUSTER_KEY_FILE", path("cluster.key")),
        ("DFS_CREDENTIAL", credential),
        ("DFS_METRICS_URLS", urls.collect::<Vec<_>>().join(",")),
    ]);

    variables.extend(
        LISTENERS
            .iter()
            .filter(|_| has_gateway)
            .filter_map(|(name, variable)| Some((*variable, gateway::url(home, name)?))),
    );

    write_environment(home, &variables)?;
    Ok(Environment { has_gateway, variables, metrics_ports })
}

fn write_gateway(home: &Home, ports: &mut Ports) -> Result {
    let credential = quoted(ensure_credential(home, GATEWAY, "admin", "conf/gateway.credential")?);
    if home.config(GATEWAY).exists() {
        return Ok(());
    }
    let mut text = format!("credential = {credential}\nuid = {}\ngid = {}\n", geteuid(), getegid());
    for (name, _) in LISTENERS {
        text += &format!("{name} = \"127.0.0.1:{}\"\n", ports.take(SERVER_PORTS)?);
    }
    home.write(home.config(GATEWAY), 0o644, text)
}

fn write_environment(home: &Home, variables: &BTreeMap<&str, String>) -> Result {
    // Scripts read the lists with sed, so those have no quotes.
    let is_plain = |value: &str| value.chars().all(|c| c.is_ascii_alphanumeric() || ",.:/-".contains(c));
    let line = |(name, value): (_, &String)| {
        format!("{name}={}\n", if is_plain(value) { value.clone() } else { machine::quoted(value) })
    };
    let names = variables.keys().copied().collect::<Vec<_>>().join(" ");
    home.write(
        "cluster.env",
        0o644,
        format!("{}export {names}\n", variables.iter().map(line).collect::<String>()),
    )
}

fn write_masters(home: &Home, shape: &Shape, open: bool, ports: &mut Ports) -> Result {
    let mut data_dirs = fs::read_dir(home.dir.join("data")).into_iter().flatten().flatten();
    let has_cluster_data = data_dirs.any(|entry| entry.path().join("IDENTITY").exists());
    if has_cluster_data {
        return Err(CliError::failed(
            home.dir.display(),
            "it has a cluster's data, but the file `settings` is missing",
        ));
    }

    let Shape { masters, replicas, chunk_size, tls, .. } = shape;
    let extra_settings = std::env::var("DFS_MASTER_SETTINGS").unwrap_or_default();

    let mut common = format!(
        "cluster_key_file = {}\n{}replicas = {replicas}\nchunk_size = \"{chunk_size}\"\n",
        ensure_key_file(home, "cluster.key")?,
        shape.tls_line()
    );

    if !open {
        for dir in ["conf", "data", "log"].map(|name| home.dir.join(name)) {
            fs::set_permissions(&dir, Permissions::from_mode(0o700)).about(dir.display())?;
        }
        common +=
            if extra_settings.contains("authentication") { "" } else { "authentication = \"required\"\n" };
    }

    common += if shape.encrypt { "encrypt = true\n" } else { "" };
    // Every home gets the key, so that `dfs keys enable` works later.
    if !extra_settings.contains("wrapping_key_") {
        common += &format!("wrapping_key_file = {}\n", ensure_key_file(home, "wrapping.key")?);
    }
    if !geteuid().is_root() {
        common += &format!("root_uid = {}\nroot_gid = {}\n", geteuid(), getegid());
    }

    common += &format!("{extra_settings}\n");
    let peers = (1..=*masters).map(|id| Ok((id, ports.take(SERVER_PORTS)?))).collect::<Result<Vec<_>>>()?;
    for (id, port) in peers.iter().filter(|_| *masters > 1) {
        common += &format!("\n[[peers]]\nid = {id}\naddress = \"127.0.0.1:{port}\"\n");
    }
    for (id, port) in &peers {
        let data = quoted(home.dir.join(format!("data/master-{id}")));
        home.write(
            home.config(&format!("master-{id}")),
            0o644,
            format!("id = {id}\nlisten = \"127.0.0.1:{port}\"\ndata = {data}\n{common}"),
        )?;
    }

    if let Err(error) = master_command(home, &["--check-config"]) {
        names(&home.dir, "master").iter().try_for_each(|name| home.remove(home.config(name)))?;
        return Err(CliError::Usage(format!(
            "--chunk-size or DFS_MASTER_SETTINGS: {}",
            error.line().unwrap_or_default()
        )));
    }

    home.write(
        "settings",
        0o644,
        format!("masters={masters}\nreplicas={replicas}\nchunk_size={chunk_size}\ntls={tls}\n"),
    )
}

/// Creates a key unless it exists. Returns its path as a TOML value.
fn ensure_key_file(home: &Home, name: &str) -> Result<String> {
    if !home.dir.join(name).exists() {
        home.write(
            name,
            0o600,
            hex::encode(rand::random::<[u8; 32]>()) + if name == "wrapping.key" { "\n" } else { "" },
        )?;
    }
    Ok(quoted(home.dir.join(name)))
}

fn master_command(home: &Home, arguments: &[&str]) -> Result<String> {
    let first = names(&home.dir, "master").into_iter().next().unwrap_or_default();
    machine::output(process::command("dfs-master")?.args(arguments).arg("--config").arg(home.config(&first)))
        .map_err(|error| CliError::Failed(error.to_string()))
}

/// Creates a credential unless a recent one exists. Returns its path.
fn ensure_credential(home: &Home, name: &str, role: &str, file: &str) -> Result<String> {
    let path = home.dir.join(file).display().to_string();
    let written = fs::metadata(&path).and_then(|found| found.modified());
    if !written.is_ok_and(|time| time.elapsed().unwrap_or_default() < REISSUE_AFTER) {
        let new = format!("{path}.new");
        home.remove(&new)?;
        master_command(home, &["credential", name, "--role", role, "--out", &new])?;
        fs::rename(new, &path).about(&path)?;
    }
    Ok(path)
}

/// Lets the user's clients find the credential by a master's address. Removes the links of deleted homes, and
/// of an earlier one on these ports.
fn link_credential(masters: &[String], credential: &str) -> std::io::Result<()> {
    let dir = discovery::user_dir().ok_or(std::io::ErrorKind::NotFound)?.join("credentials");
    for entry in fs::read_dir(&dir).into_iter().flatten().flatten().filter(|entry| entry.path().is_symlink())
    {
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_outdated = masters.contains(&name) && fs::read_link(entry.path())? != Path::new(credential);
        if is_outdated || (name.starts_with("127.0.0.1:") && !entry.path().exists()) {
            // Another home may remove it at the same time.
            let _removed = fs::remove_file(entry.path());
        }
    }

    for link in masters
        .iter()
        .map(|address| dir.join(address))
        .filter(|link| !credential.is_empty() && !link.is_symlink())
    {
        DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
        symlink(credential, link)?;
    }
    Ok(())
}

fn metrics_ports(home: &Home, processes: &[String], ports: &mut Ports) -> Result<BTreeMap<String, String>> {
    if std::env::var("DFS_METRICS").is_ok_and(|value| value == "off") {
        return Ok(BTreeMap::new());
    }

    let mut assigned = pairs(&home.dir.join("metrics.ports"))?;
    ports.0.extend(assigned.values().filter_map(|port| port.parse::<u16>().ok()));
    for name in processes {
        if !assigned.contains_key(name) {
            assigned.insert(name.clone(), ports.take(METRICS_PORTS)?.to_string());
        }
    }

    home.write(
        "metrics.ports",
        0o644,
        assigned.iter().map(|(name, port)| [name, "=", port, "\n"].concat()).collect::<String>(),
    )?;
    Ok(assigned)
}

/// The ports of this home, whose processes may not be listening yet.
struct Ports(BTreeSet<u16>);

impl Ports {
    fn take(&mut self, range: Range<u16>) -> Result<u16> {
        let mut candidates = (0..1000).map(|_| rand::random_range(range.clone()));
        let free = candidates
            .find(|port| std::net::TcpListener::bind(("127.0.0.1", *port)).is_ok() && self.0.insert(*port));
        free.ok_or_else(|| {
            CliError::Failed(format!("127.0.0.1 has no free port between {} and {}", range.start, range.end))
        })
    }
}
