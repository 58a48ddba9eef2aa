//! The live view.

use super::report;
use crate::error::{About, CliError};
use crate::{Result, format};
use dfs_client::v1::TopReply;
use ratatui::crossterm::event::{self, KeyCode, KeyModifiers};
use ratatui::style::Stylize;
use ratatui::text::{Line, Text};
use ratatui::{DefaultTerminal, Frame};
use std::io;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};

const KEY_POLL: Duration = Duration::from_millis(50);
const RETRY: Duration = Duration::from_secs(1);
/// A report is marked as stale when the next one is this late.
const LATE: Duration = Duration::from_secs(3);
const KEYS: &str = "c clients  u users  d directories  n chunk daemons  w waits  a all  q quit";

struct View {
    title: String,
    tables: Vec<String>,
    /// The table that fills the screen.
    only: Option<usize>,
}

impl View {
    fn draw(&self, frame: &mut Frame<'_>) {
        let shown: Vec<_> = self
            .tables
            .iter()
            .enumerate()
            .filter(|(at, _)| self.only.is_none_or(|only| only == *at))
            .map(|(_, table)| table)
            .collect();

        let mut lines = vec![Line::from(format!("dfs top: {}", self.title)).bold(), Line::from(KEYS).dim()];
        // Short tables leave their lines to the long ones.
        let free = usize::from(frame.area().height).saturating_sub(lines.len() + shown.len());
        let fits = |rows_max: &usize| {
            shown.iter().map(|table| table.lines().take(*rows_max).count()).sum::<usize>() <= free
        };
        let rows_max = (2..=free).take_while(fits).last().unwrap_or(2);

        for table in shown {
            let mut rows = table.lines().take(rows_max).map(Line::from);
            lines.extend([Line::default(), rows.next().unwrap_or_default().reversed()]);
            lines.extend(rows);
        }
        frame.render_widget(Text::from(lines), frame.area());
    }

    /// Handles the pending input. None: the user quits. True: the screen must be drawn again.
    fn read_input(&mut self) -> io::Result<Option<bool>> {
        if !event::poll(Duration::ZERO)? {
            return Ok(Some(false));
        }
        match event::read()?.as_key_press_event().map(|key| (key.code, key.modifiers)) {
            Some(
                (KeyCode::Char('q' | 'Q') | KeyCode::Esc, _) | (KeyCode::Char('c'), KeyModifiers::CONTROL),
            ) => return Ok(None),
            Some((KeyCode::Char(key), _)) => self.only = "cudnw".find(key),
            _ => {}
        }
        Ok(Some(true))
    }
}

pub async fn run(interval: Duration, measure: impl AsyncFn() -> Result<TopReply>) -> Result {
    let mut terminate = signal(SignalKind::terminate()).about("signals")?;
    let mut interrupt = signal(SignalKind::interrupt()).about("signals")?;
    let mut terminal = ratatui::try_init().about("the terminal")?;
    let result = tokio::select! {
        result = show(interval, measure, &mut terminal) => result,
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Err(CliError::Interrupted),
    };
    result.and(ratatui::try_restore().about("the terminal"))
}

async fn show(
    interval: Duration,
    measure: impl AsyncFn() -> Result<TopReply>,
    terminal: &mut DefaultTerminal,
) -> Result {
    let mut view = View { title: "measuring".to_owned(), tables: Vec::new(), only: None };
    let next = async |pause| {
        sleep(pause).await;
        measure().await
    };
    let mut measuring = Box::pin(next(Duration::ZERO));
    let mut stale_at = None;
    let mut is_changed = true;

    loop {
        if std::mem::replace(&mut is_changed, true) {
            terminal.draw(|frame| view.draw(frame)).about("the terminal")?;
        }
        tokio::select! {
            measured = &mut measuring => {
                measuring.set(next(if measured.is_ok() { Duration::ZERO } else { RETRY }));
                stale_at = measured.is_ok().then(|| Instant::now() + interval + LATE);
                match measured {
                    Ok(reply) => {
                        view.title = report::total(&reply);
                        view.tables = report::tables(&reply).into();
                    }
                    Err(CliError::Failed(cause)) if !view.tables.is_empty() => {
                        view.title = format::name(cause.as_bytes());
                    }
                    Err(error) => return Err(error),
                }
            }
            () = sleep(KEY_POLL) => match view.read_input().about("the terminal")? {
                None => return Ok(()),
                Some(_) if stale_at.take_if(|stale_at| *stale_at < Instant::now()).is_some() => {
                    "the leader does not answer".clone_into(&mut view.title);
                }
                Some(had_input) => is_changed = had_input,
            },
        }
    }
}
