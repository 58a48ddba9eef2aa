//! `dfs-gateway`: its command line, its log and its exit status.

use clap::Parser;
use dfs_gateway::Config;
use dfs_telemetry::Program;
use dfs_telemetry::logging::{self, Destination, Filter};
use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

const FAILED: u8 = 1;
const BAD_INPUT: u8 = 2;

/// The gateway of dfs: a web console, S3 and WebDAV.
#[derive(Parser)]
#[command(
    name = "dfs-gateway",
    version,
    after_help = "Every setting is described in /etc/dfs/gateway.toml.example."
)]
struct Options {
    /// The settings file
    #[arg(long, value_name = "FILE", default_value = Config::DEFAULT_PATH)]
    config: PathBuf,
    /// Check the settings and the files that they name, then exit
    #[arg(long)]
    check_config: bool,
    /// Print the OpenAPI description of the console's calls, then exit
    #[arg(long)]
    openapi: bool,
}

fn main() -> ExitCode {
    dfs_env::runtime::ignore_hangup();

    let options = match Options::try_parse() {
        Ok(options) => options,
        Err(error) if error.use_stderr() => {
            let usage = error.to_string();
            return fail(BAD_INPUT, usage.lines().next().unwrap_or_default().trim_start_matches("error: "));
        }
        Err(help) => help.exit(),
    };

    if options.openapi {
        return match writeln!(std::io::stdout(), "{:#}", dfs_gateway::describe_api("CLUSTER")) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => fail(FAILED, &error.to_string()),
        };
    }

    let config = match Config::load(&options.config) {
        Ok(config) => config,
        Err(cause) => return fail(BAD_INPUT, &format!("{}: {cause}", options.config.display())),
    };
    if options.check_config {
        if let Err(error) = config.telemetry.check_certificates() {
            return fail(BAD_INPUT, &error.to_string());
        }
        println!("{}: valid", options.config.display());
        return ExitCode::SUCCESS;
    }

    // These libraries log every 404 as an error, and valid signatures at the debug level.
    let level = std::env::var("RUST_LOG").unwrap_or_else(|_| "info".to_owned());
    match Filter::parse(&format!("{level},s3s=off,dav_server=off")) {
        Ok(filter) => logging::start(Program::Gateway, &config.telemetry, filter, Destination::Stderr),
        Err(cause) => return fail(BAD_INPUT, &format!("RUST_LOG: {cause}")),
    }

    match dfs_gateway::run(config) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => fail(FAILED, &error.to_string()),
    }
}

fn fail(status: u8, line: &str) -> ExitCode {
    eprintln!("dfs-gateway: {}", logging::escape(line));
    ExitCode::from(status)
}
