//! A tier's settings as operators give them: names, bucket URLs and keys.

use crate::encryption::derive;
use crate::v1::{BucketConnection, BucketKeys, BucketLocation, TierCommand, TierRow, TierSettings, TiersRow};
use prost::Message;
use std::fmt;

pub const TIERS_MAX: usize = 16;
pub const BACKUPS_KEPT_MAX: u32 = 1000;
const KEY_BYTES_MAX: usize = 4096;
/// Every change of the tiers' row logs the certificates again.
const CERTIFICATE_BYTES_MAX: usize = 32 << 10;

/// Whether a text has 1 to `longest` ASCII letters, digits and `others`.
fn is_word(text: &str, longest: usize, others: &str) -> bool {
    (1..=longest).contains(&text.len())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || others.contains(c))
}

/// # Errors
/// What a name must look like.
pub fn check_tier_name(name: &str) -> Result<String, &'static str> {
    let is_reserved = matches!(name, "off" | "none" | "default");
    if is_word(name, 64, "._-") && !is_reserved {
        return Ok(name.to_owned());
    }
    Err("a tier's name has 1 to 64 letters, digits, dots, hyphens and underscores, \
         and is not 'off', 'none' or 'default'")
}

impl BucketLocation {
    /// # Errors
    /// Which part is invalid.
    pub fn parse(url: &str, endpoint: &str, region: &str) -> Result<Self, &'static str> {
        let path = url
            .trim()
            .strip_prefix("s3://")
            .ok_or("expected a bucket as s3://BUCKET or s3://BUCKET/PREFIX")?;
        let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));

        let location = Self {
            bucket: bucket.to_owned(),
            prefix: prefix.trim_matches('/').to_owned(),
            endpoint: endpoint.trim().trim_end_matches('/').to_owned(),
            region: region.trim().to_owned(),
        };
        location.check().map(|()| location)
    }

    fn check(&self) -> Result<(), &'static str> {
        let is_segment = |text: &str| !matches!(text, "" | "." | "..") && !text.contains(char::is_control);
        let host = self.endpoint.strip_prefix("https://").or_else(|| self.endpoint.strip_prefix("http://"));
        let prefix_is_normalized = self.prefix.is_empty() || self.prefix.split('/').all(is_segment);
        let endpoint_is_valid =
            self.endpoint.is_empty() || host.is_some_and(|host| is_word(host, 512, "._-:[]/"));

        if !is_word(&self.bucket, 255, "._-") || !is_segment(&self.bucket) {
            Err("a bucket's name has 1 to 255 letters, digits, dots, hyphens and underscores")
        } else if self.prefix.len() > 512 || !prefix_is_normalized {
            Err("a prefix has at most 512 bytes, and no '//', '.', '..' or control character")
        } else if !endpoint_is_valid {
            Err("expected an endpoint as https://HOST[:PORT] or http://HOST[:PORT], \
                 without a user or a query")
        } else if !is_word(&self.region, 64, "_-") {
            Err("expected a region such as us-east-1")
        } else {
            Ok(())
        }
    }
}

impl fmt::Display for BucketLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(format!("s3://{}/{}", self.bucket, self.prefix).trim_end_matches('/'))
    }
}

impl BucketKeys {
    /// Reads `NAME = VALUE` lines: a credentials file of the AWS tools, shell assignments, TOML, or the
    /// output of `dfs access key`. Of several sections it takes `profile`.
    #[must_use]
    pub fn parse(text: &str, profile: Option<&str>) -> Self {
        let lines = || text.trim_start_matches('\u{feff}').split(['\r', '\n']).map(str::trim);
        let has_choice = profile.is_some() || lines().filter(|line| line.starts_with('[')).count() > 1;
        let mut keys = Self::default();
        let mut is_chosen = true;
        for line in lines() {
            if let Some(section) = line.strip_prefix('[').and_then(|rest| rest.split(']').next()) {
                is_chosen = !has_choice || section.trim() == profile.unwrap_or("default");
            } else if let Some((name, value)) =
                line.trim_start_matches("export ").split_once(['=', ':', ' ', '\t']).filter(|_| is_chosen)
            {
                let value = value
                    .trim_start()
                    .trim_start_matches(['=', ':'])
                    .split_whitespace()
                    .next()
                    .unwrap_or_default();
                keys.set(name.trim_matches('"'), value.trim_end_matches(',').trim_matches(['"', '\'']));
            }
        }

        keys
    }

    fn set(&mut self, name: &str, value: &str) {
        match name.to_ascii_lowercase().trim_start_matches("aws_") {
            "access_key_id" | "access_key" => value.clone_into(&mut self.access_key),
            "secret_access_key" | "secret_key" => value.clone_into(&mut self.secret_key),
            "session_token" => value.clone_into(&mut self.session_token),
            _ => {}
        }
    }

    /// Whether they can sign a request. Without keys, the S3 library would ask the cloud's metadata service.
    #[must_use]
    pub fn is_usable(&self) -> bool {
        let is_plain =
            |key: &&String| key.len() <= KEY_BYTES_MAX && key.bytes().all(|byte| byte.is_ascii_graphic());
        let all_are_plain = [&self.access_key, &self.secret_key, &self.session_token].iter().all(is_plain);
        let has_key_pair = !self.access_key.is_empty() && !self.secret_key.is_empty();
        all_are_plain && (self.instance || has_key_pair)
    }
}

impl fmt::Debug for BucketKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BucketKeys")
    }
}

impl BucketConnection {
    /// The CA certificates, in DER. Empty: those of the system.
    #[must_use]
    pub fn certificates(&self) -> &[bytes::Bytes] {
        self.authorities.as_ref().map_or(&[], |authorities| &authorities.certificates)
    }

    /// Applies a command's changes. None: only defaults are left, which need no new format.
    #[must_use]
    pub fn updated(self, changes: Self) -> Option<Self> {
        let new = Self {
            is_virtual_host: changes.is_virtual_host.or(self.is_virtual_host),
            authorities: changes.authorities.or(self.authorities),
        };
        (new.is_virtual_host() || !new.certificates().is_empty()).then_some(new)
    }

    /// # Errors
    /// Which part is invalid.
    pub fn check(&self, location: &BucketLocation) -> Result<(), &'static str> {
        if self.encoded_len() > CERTIFICATE_BYTES_MAX {
            Err("a tier's CA certificates have at most 32 KiB: give only those that the endpoint needs")
        } else if !self.certificates().is_empty() && location.endpoint.starts_with("http://") {
            Err("a CA file needs an https endpoint; --system-ca removes it from a tier")
        } else {
            Ok(())
        }
    }
}

impl TierSettings {
    #[must_use]
    pub fn location(&self) -> BucketLocation {
        self.location.clone().unwrap_or_default()
    }

    /// # Errors
    /// Which setting is invalid.
    pub fn check(&self) -> Result<(), &'static str> {
        if !(16 << 20..=1 << 40).contains(&self.cache_bytes) {
            Err("a tier's cache has 16MiB to 1TiB")
        } else if (1..64 << 10).contains(&self.bytes_per_second) {
            Err("a tier's bandwidth is at least 64KiB a second, or 0 for no limit")
        } else if !(1..=BACKUPS_KEPT_MAX).contains(&self.backups_kept) {
            Err("a tier keeps 1 to 1000 backups")
        } else {
            self.location().check()
        }
    }
}

impl TierCommand {
    /// Binds a request signature to the whole command.
    #[must_use]
    pub fn digest(&self) -> u64 {
        let digest = derive(&[], "tier command", &self.encode_to_vec());
        u64::from_le_bytes(std::array::from_fn(|at| digest[at]))
    }
}

impl TierRow {
    #[must_use]
    pub fn settings(&self) -> TierSettings {
        self.settings.clone().unwrap_or_default()
    }

    /// The owners whose objects this cluster may delete.
    pub fn owners(&self) -> impl Iterator<Item = u64> {
        self.former_owners.iter().copied().filter(|_| !self.awaits_adoption).chain([self.owner])
    }

    /// Leaves the objects so far to another cluster that may need them. The leader then chooses a new owner.
    pub fn disown(&mut self) {
        let owner = std::mem::take(&mut self.owner);
        if owner != 0 {
            self.former_owners.push(owner);
        }
        self.awaits_adoption = true;
    }
}

impl TiersRow {
    #[must_use]
    pub fn get(&self, id: u32) -> Option<&TierRow> {
        self.tiers.iter().find(|tier| tier.id == id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_read_as_people_save_them() {
        for text in [
            "\u{feff}[work]\r\naws_access_key_id = A\r\naws_secret_access_key = s/+=",
            "[default]\naws_access_key_id=A\naws_secret_access_key=s/+=\n[other]\naws_access_key_id=B\n",
            "# access_key = B\nexport AWS_ACCESS_KEY_ID='A' # ours\nAWS_SECRET_ACCESS_KEY=\"s/+=\"\n",
            "{\n  \"access_key\": \"A\",\n  \"secret_key\": \"s/+=\"\n}",
        ] {
            let keys = BucketKeys::parse(text, None);
            assert_eq!(
                (&*keys.access_key, &*keys.secret_key, keys.is_usable()),
                ("A", "s/+=", true),
                "{text}"
            );
        }

        assert!(!BucketKeys::parse("[default]\naccess_key=A\nsecret_key=s", Some("other")).is_usable());
        assert!(!BucketKeys::parse("access_key=A", None).is_usable());
    }

    #[test]
    fn locations_are_normalized_or_refused() {
        let parse = |url, endpoint| {
            BucketLocation::parse(url, endpoint, "us-east-1").map(|location| location.to_string()).ok()
        };
        assert_eq!(parse("s3://b/x y/z/", "http://[::1]:9/").as_deref(), Some("s3://b/x y/z"));
        for (url, endpoint) in [
            ("b", ""),
            ("s3://", ""),
            ("s3://b/../c", ""),
            ("s3://b", "host:9"),
            ("s3://b", "http://u:p@host"),
        ] {
            assert_eq!(parse(url, endpoint), None, "{url} {endpoint}");
        }
    }
}
