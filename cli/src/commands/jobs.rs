//! `dfs jobs`: lists the leader's background jobs.

use crate::admin::KeyFile;
use crate::context::Context;
use crate::output::table;
use crate::{Result, format, json};
use dfs_client::v1::{JobFigure, JobStatus, ListJobsReply, ListJobsRequest, Timestamp};

#[derive(clap::Args, Debug)]
pub struct Args {
    #[command(flatten)]
    key: KeyFile,
}

pub async fn run(context: &Context, Args { key }: Args) -> Result {
    let reply = context.signing_admin(&key)?.call(ListJobsRequest::default()).await?;
    if context.output.json {
        return context.output.value(&reply.jobs.iter().map(json::Job::from).collect::<Vec<_>>());
    }
    context.output.text(&render(&reply))
}

/// Errors are long, so they get a table of their own.
fn render(reply: &ListJobsReply) -> String {
    let leader = format::name(reply.leader.as_bytes());
    let leading = format::duration(reply.leading_ms / 1000);
    let rows: Vec<_> = reply.jobs.iter().map(progress_row).collect();
    let mut sections = vec![
        format!("{leader} has led for {leading}; totals and errors cover this time\n"),
        table(&["JOB", ">ERRORS", "PROGRESS"], &rows),
    ];

    let errors: Vec<_> = reply.jobs.iter().filter_map(error_row).collect();
    if !errors.is_empty() {
        sections.push(table(&["JOB", "TIME", "LAST ERROR"], &errors));
    }
    sections.join("\n")
}

fn progress_row(job: &JobStatus) -> Vec<String> {
    let figures: Vec<_> = job.progress.iter().map(describe).collect();
    vec![job.name.clone(), job.errors.to_string(), figures.join(", ")]
}

fn describe(JobFigure { name, value }: &JobFigure) -> String {
    let text = match name.strip_suffix("_bytes") {
        Some(name) => format!("{name}: {}", format::size(*value)),
        None => format!("{name}: {value}"),
    };
    text.replace('_', " ")
}

fn error_row(job: &JobStatus) -> Option<Vec<String>> {
    let error = job.last_error.as_ref()?;
    let time = format::log_time(Timestamp::from_millis(error.time_ms));
    Some(vec![job.name.clone(), time, format::name(error.message.as_bytes())])
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_client::v1::JobError;

    fn render_repair(last_error: Option<JobError>) -> String {
        let figure = |name: &str, value| JobFigure { name: name.to_owned(), value };
        let progress = vec![figure("waiting_chunks", 3), figure("copied_bytes", 2048)];
        let job = JobStatus {
            name: "repair".to_owned(),
            progress,
            errors: last_error.is_some().into(),
            last_error,
        };
        render(&ListJobsReply { leader: "m1:7100".to_owned(), leading_ms: 61_500, jobs: vec![job] })
    }

    #[test]
    fn figures_are_shown_in_words_and_sizes() {
        assert_eq!(
            render_repair(None),
            "m1:7100 has led for 1m 1s; totals and errors cover this time\n\n\
             JOB     ERRORS  PROGRESS\n\
             repair       0  waiting chunks: 3, copied: 2.0K\n"
        );
    }

    #[test]
    fn an_error_takes_one_line_without_control_characters() {
        let text = render_repair(Some(JobError { message: "disk\n\x1b[2Jfull".to_owned(), time_ms: 1 }));
        let line = text.lines().last().unwrap();
        assert!(line.starts_with("repair") && line.ends_with("full") && !line.contains('\x1b'), "{text}");
    }
}
