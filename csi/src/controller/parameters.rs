//! The parameters of a StorageClass, and the size of a volume.

use crate::error::{Error, Result, refuse};
use crate::spec::CapacityRange;
use dfs_client::v1::{ClassPolicy, ErasurePolicy, Quota};
use dfs_env::duration::{self, Unit};
use dfs_proto::limits::REPLICAS_MAX;
use dfs_proto::storage::StorageClass;
use dfs_proto::tree::TRASH_SECONDS_MAX;
use std::collections::{BTreeMap, HashMap};
use tonic::Code;

const DEFAULT_BYTES: u64 = 1 << 30;
/// Empty files take no bytes, but the masters store them.
const BYTES_PER_FILE: u64 = 4096;
const FILES_MIN: u64 = 65_536;

#[derive(Debug, Default, PartialEq)]
pub struct Parameters {
    pub replicas: Option<u32>,
    pub erasure: Option<ErasurePolicy>,
    pub tier: Option<String>,
    pub tier_after_s: u32,
    pub classes: Option<ClassPolicy>,
    pub trash_s: Option<u64>,
}

/// Leaves out those that the sidecars add.
pub fn own(all: &HashMap<String, String>) -> BTreeMap<String, String> {
    let own = all.iter().filter(|(key, _)| !key.starts_with("csi.storage.k8s.io/"));
    own.map(|(key, value)| (key.clone(), value.trim().to_owned())).collect()
}

impl Parameters {
    pub fn parse(all: &BTreeMap<String, String>) -> Result<Self> {
        let mut parsed = Self::default();
        let mut erasure_after_s = 0;
        for (key, value) in all {
            let invalid = |expected: &str| {
                Error::Refused(Code::InvalidArgument, format!("parameter {key}: {value:?} is not {expected}"))
            };
            let seconds = || {
                // A user who writes `trash: 7` does not mean seconds.
                let lacks_unit = value.parse::<f64>().is_ok_and(|number| number > 0.0);
                if lacks_unit {
                    return Err(invalid("a time with a unit, such as 7d"));
                }

                let seconds = duration::parse_whole(value, Unit::Seconds).ok();
                seconds
                    .filter(|seconds| *seconds <= TRASH_SECONDS_MAX)
                    .ok_or_else(|| invalid("a time of up to ten years, such as 7d"))
            };

            let class = || {
                let class =
                    value.parse::<StorageClass>().map_err(|_| invalid("the name of a class, such as ssd"));
                class.map(|class| class.0)
            };
            let flag = || value.parse::<bool>().map_err(|_| invalid("true or false"));

            match key.as_str() {
                "coldClass" if !all.contains_key("coldClassAfter") => {
                    refuse!(InvalidArgument, "parameter coldClass needs coldClassAfter")
                }
                "class" => parsed.classes.get_or_insert_default().class = class()?,
                "coldClass" => parsed.classes.get_or_insert_default().cold_class = class()?,
                "strict" => parsed.classes.get_or_insert_default().is_strict = flag()?,
                "countReads" => parsed.classes.get_or_insert_default().counts_reads = flag()?,
                "replicas" => {
                    let count = value.parse().ok().filter(|count| (1..=REPLICAS_MAX).contains(count));
                    parsed.replicas =
                        Some(count.ok_or_else(|| invalid(&format!("a number from 1 to {REPLICAS_MAX}")))?);
                }
                "erasure" => {
                    parsed.erasure = Some(value.parse().map_err(|_| invalid("a code from 2+1 to 16+4"))?);
                }
                "tier" => parsed.tier = Some(value.clone()),
                "erasureAfter" | "tierAfter" | "coldClassAfter"
                    if !all.contains_key(key.trim_end_matches("After")) =>
                {
                    refuse!(InvalidArgument, "parameter {key} needs {}", key.trim_end_matches("After"))
                }
                "coldClassAfter" => parsed.classes.get_or_insert_default().cold_after_s = seconds()? as u32,
                "erasureAfter" => erasure_after_s = seconds()? as u32,
                "tierAfter" => parsed.tier_after_s = seconds()? as u32,
                // YAML reads an unquoted `off` as false.
                "trash" if ["off", "false"].contains(&value.as_str()) => parsed.trash_s = Some(0),
                "trash" => parsed.trash_s = Some(seconds()?),
                _ => refuse!(
                    InvalidArgument,
                    "unknown parameter {key:?}: there are replicas, class, strict, coldClass, coldClassAfter, \
                     countReads, erasure, erasureAfter, tier, tierAfter and trash"
                ),
            }
        }

        parsed.erasure = parsed.erasure.map(|code| ErasurePolicy { after_s: erasure_after_s, ..code });
        Ok(parsed)
    }
}

/// The sizes that a request accepts.
#[derive(Clone, Copy)]
pub struct Sizes {
    pub min: u64,
    max: u64,
}

impl Sizes {
    pub fn parse(range: Option<&CapacityRange>) -> Result<Self> {
        let range = range.copied().unwrap_or_default();
        let limit = if range.limit_bytes == 0 { i64::MAX } else { range.limit_bytes };
        if range.required_bytes < 0 || limit < range.required_bytes {
            refuse!(InvalidArgument, "the capacity range is negative or empty");
        }
        Ok(Self { min: range.required_bytes.cast_unsigned(), max: limit.cast_unsigned() })
    }

    pub fn contains(self, bytes: u64) -> bool {
        (self.min..=self.max).contains(&bytes)
    }

    /// `source`: the size of what is cloned.
    pub fn choose(self, source: Option<u64>) -> Result<u64> {
        let bytes = if self.min > 0 { self.min } else { source.unwrap_or(DEFAULT_BYTES).min(self.max) };
        match source {
            Some(source) if bytes < source => refuse!(OutOfRange, "the source has a size of {source} bytes"),
            _ => Ok(bytes),
        }
    }
}

pub fn quota(bytes: u64) -> Quota {
    Quota { bytes: Some(bytes), files: Some(FILES_MIN.max(bytes / BYTES_PER_FILE)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(pairs: &[(&str, &str)]) -> Result<Parameters> {
        Parameters::parse(&own(&pairs
            .iter()
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
            .collect()))
    }

    #[test]
    fn parameters_are_read_or_refused_by_name() {
        let pairs = [
            ("replicas", " 2"),
            ("erasure", "4+2"),
            ("erasureAfter", "1h"),
            ("trash", "off"),
            ("csi.storage.k8s.io/pv/name", "a"),
        ];
        let erasure = Some(ErasurePolicy { after_s: 3600, .."4+2".parse().unwrap() });
        assert_eq!(
            parse(&pairs).unwrap(),
            Parameters { replicas: Some(2), erasure, trash_s: Some(0), ..Parameters::default() }
        );

        for pair in [
            ("replicas", "0"),
            ("replica", "2"),
            ("erasure", "4"),
            ("trash", "99years"),
            ("trash", "7"),
            ("tierAfter", "1d"),
        ] {
            assert!(parse(&[pair]).unwrap_err().to_string().contains(pair.0));
        }
    }

    #[test]
    fn a_volume_has_the_required_size_and_holds_its_source() {
        let choose = |required_bytes, limit_bytes, source| {
            let sizes = Sizes::parse(Some(&CapacityRange { required_bytes, limit_bytes }));
            sizes.and_then(|sizes| sizes.choose(source)).map_err(|error| error.code())
        };
        assert_eq!([choose(5, 9, None), choose(0, 5, None), choose(0, 0, Some(5))], [Ok(5); 3]);
        assert_eq!([choose(4, 0, Some(5)), choose(0, 4, Some(5))], [Err(Code::OutOfRange); 2]);
        assert_eq!([choose(-1, 0, None), choose(5, 4, None)], [Err(Code::InvalidArgument); 2]);
    }
}
