//! The resolutions of the trends, and the sum of their samples.

use crate::v1::TrendSample;

/// The shape of one series.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Resolution {
    pub step_ms: u64,
    pub span_ms: u64,
}

/// Ten minutes in steps of five seconds.
pub const RECENT: Resolution = Resolution { step_ms: 5_000, span_ms: 600_000 };
/// 24 hours in steps of a minute.
pub const DAY: Resolution = Resolution { step_ms: 60_000, span_ms: 86_400_000 };

impl TrendSample {
    /// Adds the sums of a later measurement, and takes its levels.
    pub const fn extend(&mut self, later: &Self) {
        self.measured_ms = self.measured_ms.saturating_add(later.measured_ms);
        self.read_bytes = self.read_bytes.saturating_add(later.read_bytes);
        self.written_bytes = self.written_bytes.saturating_add(later.written_bytes);
        self.requests = self.requests.saturating_add(later.requests);
        self.request_micros = self.request_micros.saturating_add(later.request_micros);

        self.data_bytes = later.data_bytes;
        self.stored_bytes = later.stored_bytes;
    }
}
