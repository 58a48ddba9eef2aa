//! Options and value parsers that several commands share.

use clap::builder::TypedValueParser;
use dfs_proto::tree::KEEP_MAX;

/// The longest delay in a policy: ten years.
pub const DELAY_MAX_S: u64 = 3660 * 86_400;

const LIFETIME_MAX_YEARS: u64 = 100;

/// `--bytes`, and `-h` as in ls, df and du.
#[derive(clap::Args, Debug)]
#[command(disable_help_flag = true)]
pub struct Sizes {
    /// Show sizes in bytes
    #[arg(short, long, overrides_with = "human_readable")]
    bytes: bool,
    /// Show sizes with units (the default)
    #[arg(short, long, overrides_with = "bytes")]
    human_readable: bool,
    /// Print help
    #[arg(long, action = clap::ArgAction::Help)]
    help: Option<bool>,
}

impl Sizes {
    pub fn format(&self, bytes: u64) -> String {
        if self.bytes { bytes.to_string() } else { crate::format::size(bytes) }
    }
}

/// Parses a number of seconds, or a duration with a unit.
pub fn seconds<const MIN: u64, const MAX: u64>(text: &str) -> Result<u64, String> {
    let seconds = dfs_env::settings::seconds(text)?;
    if (MIN..=MAX).contains(&seconds) {
        Ok(seconds)
    } else {
        Err(format!("{seconds} is not in {MIN}..={MAX} seconds"))
    }
}

pub fn lifetime_ms(text: &str) -> Result<u64, String> {
    let ms =
        humantime::parse_duration(text.trim()).ok().and_then(|time| u64::try_from(time.as_millis()).ok());
    ms.filter(|ms| (1000..=LIFETIME_MAX_YEARS * 366 * 86_400_000).contains(ms)).ok_or_else(|| {
        format!("expected a duration from 1s to {LIFETIME_MAX_YEARS}y, such as 90m, 12h or 30d")
    })
}

/// Parses how many snapshots or versions are kept.
pub fn keep_count() -> impl TypedValueParser<Value = u32> {
    clap::value_parser!(u32).range(..=i64::from(KEEP_MAX))
}
