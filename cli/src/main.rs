//! `dfs`: the command-line tool for file access without a mount, and for cluster administration.

mod admin;
mod arguments;
mod cluster_status;
mod commands;
mod context;
mod current_dir;
mod each;
mod error;
mod file_access;
mod format;
mod json;
mod local;
mod machine;
mod machine_files;
mod output;
mod transfer;
mod typed_path;

use clap::Parser;
use clap::error::ErrorKind;
use error::{Result, print_error};
use std::io::IsTerminal;
use std::process::ExitCode;

fn main() -> ExitCode {
    let cli = match commands::Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) if !error.use_stderr() => {
            // A reader that has gone needs no help.
            let _ = error.print();
            return ExitCode::SUCCESS;
        }
        Err(error) => {
            print_error(&one_line(&error));
            return ExitCode::from(2);
        }
    };

    // The flag asks for these very masters, while the variable is a setting.
    if cli.masters != std::env::var(dfs_client::settings::MASTERS_VARIABLE).ok() {
        dfs_transport::tls::known_masters::disable();
    }

    let level = if cli.verbose { "dfs=debug,dfs_client=debug" } else { "off" };
    let filter = tracing_subscriber::EnvFilter::try_from_default_env()
        .unwrap_or_else(|_| tracing_subscriber::EnvFilter::new(level));
    let colours = std::io::stderr().is_terminal();

    // Reporting that standard error is closed would panic.
    tracing_subscriber::fmt()
        .log_internal_errors(false)
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_ansi(colours)
        .init();

    let runtime = match tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            print_error(&format!("cannot start: {error}"));
            return ExitCode::FAILURE;
        }
    };

    let result = runtime.block_on(commands::run(cli));
    // A read of standard input may still block a thread of the runtime; nobody waits for it.
    runtime.shutdown_background();

    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            if let Some(line) = error.line() {
                print_error(line);
            }
            ExitCode::from(error.status())
        }
    }
}

/// What is wrong with the command line, without the usage and the hints that clap adds in paragraphs of their
/// own.
fn one_line(error: &clap::Error) -> String {
    // clap's text is the help then, which says what the program is for.
    if error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand {
        return "a command is missing (see --help)".to_owned();
    }
    let text = error.to_string();
    let lines = text.lines().map(str::trim).take_while(|line| !line.is_empty());
    let line = lines.collect::<Vec<_>>().join(" ");
    format!("{} (see --help)", line.trim_start_matches("error: "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_command_line_is_one_line() {
        for arguments in [&["dfs", "bogus"][..], &["dfs", "stat"], &["dfs"], &["dfs", "ls", "--colour"]] {
            let error = commands::Cli::try_parse_from(arguments).expect_err("refused");
            let line = one_line(&error);
            assert!(!line.contains('\n') && line.ends_with("(see --help)") && line.len() > 20, "{line}");
        }
    }
}
