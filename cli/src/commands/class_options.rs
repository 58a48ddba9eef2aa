//! The options of `dfs set` about storage classes.

use crate::Result;
use crate::error::CliError;
use dfs_client::v1::{Attr, ClassPolicy};
use dfs_proto::storage::StorageClass;

#[derive(clap::Args, Debug, Default, PartialEq)]
pub struct Options {
    /// Store data on the disks of a class of `dfs disk ls`, such as ssd; `none`: on any disk
    #[arg(long, value_name = "CLASS")]
    class: Option<StorageClass>,
    /// With --class: writes fail when the class is full, instead of spilling over to other disks
    #[arg(long, requires = "class")]
    strict: bool,
    /// With --after: move data to this class once it has been neither written nor read for so long; `none`: do not
    #[arg(long, value_name = "CLASS")]
    cold_class: Option<StorageClass>,
    /// Whether a read also restarts the --after of --erasure and --tier
    #[arg(
        long,
        value_name = "on|off",
        hide_possible_values = true,
        value_parser = clap::builder::BoolishValueParser::new()
    )]
    count_reads: Option<bool>,
}

impl Options {
    pub fn check(&self, after: Option<u64>) -> Result {
        if self.cold_class.is_some_and(|class| class != StorageClass::NONE) && after.is_none() {
            return Err(CliError::Usage("--cold-class needs --after, such as --after 7d".to_owned()));
        }
        if self.strict && self.class == Some(StorageClass::NONE) {
            return Err(CliError::Usage("--strict needs a class other than none".to_owned()));
        }
        Ok(())
    }

    /// An inode's policy with these changes. None: there are none.
    pub fn applied_to(&self, attr: &Attr, after_s: u32) -> Option<ClassPolicy> {
        if *self == Self::default() {
            return None;
        }

        let mut policy = attr.classes.unwrap_or_default();
        if let Some(class) = self.class {
            policy.class = class.0;
            policy.is_strict = self.strict;
        }
        if let Some(class) = self.cold_class {
            policy.cold_class = class.0;
            policy.cold_after_s = if class == StorageClass::NONE { 0 } else { after_s };
        }
        policy.counts_reads = self.count_reads.unwrap_or(policy.counts_reads);
        Some(policy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_option_changes_only_its_part_of_the_policy() {
        let old =
            ClassPolicy { class: 1, is_strict: true, cold_class: 2, cold_after_s: 9, counts_reads: true };
        let applied =
            |options: Options| options.applied_to(&Attr { classes: Some(old), ..Attr::default() }, 5);

        assert_eq!(applied(Options::default()), None);
        assert_eq!(
            applied(Options { class: Some(StorageClass(3)), ..Options::default() }),
            Some(ClassPolicy { class: 3, is_strict: false, ..old })
        );
        assert_eq!(
            applied(Options { cold_class: Some(StorageClass::NONE), ..Options::default() }),
            Some(ClassPolicy { cold_class: 0, cold_after_s: 0, ..old })
        );
    }
}
