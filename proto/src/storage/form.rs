//! The geometry and the cost of a form.
//!
//! Fragments are contiguous: data fragment i is the i-th part of the chunk, padded with zeros. Their ids
//! follow the chunk's.

use super::StorageClass;
use crate::ChunkId;
use crate::v1::{ChunkState, ErasurePolicy, Form, FormUsage, StorageReport};
use std::fmt;
use std::str::FromStr;

/// The code works on blocks of this many bytes, so any aligned range of a fragment can be decoded by itself.
pub const ALIGNMENT: u64 = 64;
const DATA_MAX: u32 = 16;
const PARITY_MAX: u32 = 4;
pub const FRAGMENTS_MAX: u32 = DATA_MAX + PARITY_MAX;
/// The refusal of any other code.
pub const CODES: &str = "expected K+M with 2 to 16 data and 1 to 4 parity fragments, such as 4+2, or 'off'";

impl Form {
    #[must_use]
    pub const fn is_coded(self) -> bool {
        self.data > 0
    }

    #[must_use]
    pub const fn has_replicas(self) -> bool {
        !self.is_coded() && !self.tier_only
    }

    #[must_use]
    pub const fn is_valid(self) -> bool {
        match (self.data, self.parity) {
            (0, 0) => self.tier != 0 || !self.tier_only,
            (2..=DATA_MAX, 1..=PARITY_MAX) => !self.tier_only,
            _ => false,
        }
    }

    /// The number of fragments.
    #[must_use]
    pub const fn width(self) -> usize {
        self.data as usize + self.parity as usize
    }

    /// The length of each fragment of a chunk.
    #[must_use]
    pub fn fragment_len(self, chunk_len: u64) -> u64 {
        chunk_len.max(1).div_ceil(self.data.max(1).into()).next_multiple_of(ALIGNMENT)
    }

    /// The ids of a chunk's fragments.
    pub fn fragments(self, chunk: ChunkId) -> impl Iterator<Item = ChunkId> {
        (0..self.width()).map(move |index| chunk.fragment(index))
    }
}

impl ChunkId {
    #[must_use]
    pub const fn fragment(self, index: usize) -> Self {
        Self(self.0 + 1 + index as u64)
    }
}

impl ChunkState {
    /// The form that its data has aged into. Re-encryption does not restart the delays of a policy.
    #[must_use]
    pub fn attained_form(&self) -> Option<Form> {
        self.form.or(self.former_form)
    }

    #[must_use]
    pub fn form(&self) -> Form {
        self.form.unwrap_or_default()
    }

    #[must_use]
    pub const fn storage_class(&self) -> StorageClass {
        StorageClass(self.class)
    }

    #[must_use]
    pub const fn is_fragment(&self) -> bool {
        self.fragment_of != 0
    }

    /// Whether nothing uses it any more. A fragment is in use for as long as its chunk exists.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.phase() == crate::v1::chunk_state::Phase::Sealed && self.live == 0 && !self.is_fragment()
    }

    /// The disk space that `bytes` of this chunk take on all chunk daemons, without padding.
    #[must_use]
    pub fn local_bytes(&self, bytes: u64) -> u64 {
        let form = self.form();
        (bytes * form.width() as u64).checked_div(form.data.into()).unwrap_or(bytes * self.nodes.len() as u64)
    }

    /// The usage of `stored` bytes of this chunk, of which `logical_bytes` are in use.
    #[must_use]
    pub fn usage(&self, logical_bytes: u64, stored: u64) -> FormUsage {
        let tier_bytes = if self.form().tier == 0 { 0 } else { stored };
        FormUsage {
            form: self.form,
            tier: String::new(),
            logical_bytes,
            local_bytes: self.local_bytes(stored),
            tier_bytes,
            class: self.class,
        }
    }
}

/// Adds to the entry of the same form and class in a sorted list.
pub fn add_usage(all: &mut Vec<FormUsage>, more: FormUsage) {
    match all.binary_search_by_key(&(more.form, more.class), |usage| (usage.form, usage.class)) {
        Ok(at) => {
            all[at].logical_bytes += more.logical_bytes;
            all[at].local_bytes += more.local_bytes;
            all[at].tier_bytes += more.tier_bytes;
        }
        Err(at) => all.insert(at, more),
    }
}

impl FormUsage {
    /// The form's name, such as `replicas`, `4+2`, `tier cold` or `4+2 and tier cold`.
    #[must_use]
    pub fn name(&self) -> String {
        let form = self.form.unwrap_or_default();
        let local =
            if form.is_coded() { format!("{}+{}", form.data, form.parity) } else { "replicas".to_owned() };
        match (form.tier, form.tier_only) {
            (0, _) => local,
            (_, true) => format!("tier {}", self.tier),
            (_, false) => format!("{local} and tier {}", self.tier),
        }
    }
}

impl StorageReport {
    /// Adds another page, or another file's report.
    pub fn add(&mut self, more: Self) {
        more.forms.into_iter().for_each(|usage| add_usage(&mut self.forms, usage));
        self.pending_bytes += more.pending_bytes;
        self.shared_bytes += more.shared_bytes;
        self.tiers = more.tiers;
        self.classes = more.classes;
        self.delay = more.delay;
    }

    #[must_use]
    pub fn tier_name(&self, id: u32) -> Option<&str> {
        self.tiers.iter().find(|tier| tier.id == id).map(|tier| tier.name.as_str())
    }
}

impl ErasurePolicy {
    #[must_use]
    pub fn form(self) -> Form {
        Form { data: self.data, parity: self.parity, ..Form::default() }
    }
}

impl FromStr for ErasurePolicy {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if matches!(text.trim(), "off" | "none" | "default") {
            return Ok(Self::default());
        }
        let (data, parity) = text.split_once('+').ok_or(CODES)?;
        let number = |text: &str| text.trim().parse().map_err(|_| CODES);
        let policy = Self { data: number(data)?, parity: number(parity)?, after_s: 0 };
        let is_supported = policy.form().is_coded() && policy.form().is_valid();
        if is_supported { Ok(policy) } else { Err(CODES) }
    }
}

impl fmt::Display for ErasurePolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.data == 0 { f.write_str("off") } else { write!(f, "{}+{}", self.data, self.parity) }
    }
}
