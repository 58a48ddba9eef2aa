//! Commands for a POSIX shell that connect each kind of client.

use super::endpoints::Endpoint;
use dfs_client::v1::AccessKey;
use schemars::JsonSchema;
use serde::Serialize;
use std::borrow::Cow;

/// Commands for a POSIX shell. One is null if its protocol is not served.
#[derive(Serialize, JsonSchema)]
pub struct ClientCommands {
    /// Mounts at `~/dfs`, with the identity's own credential in the current directory.
    mount: String,
    /// Lists the buckets with the AWS CLI.
    s3: Option<String>,
    /// Sets up an rclone remote, and lists it.
    rclone: Option<String>,
    /// Lists the top folder with curl.
    webdav: Option<String>,
}

/// Only a zero byte cannot be quoted, and no name, key or address has one.
fn quote(word: &str) -> Cow<'_, str> {
    shlex::try_quote(word).unwrap_or_default()
}

pub fn mount(identity: &str) -> String {
    let path = format!("./{identity}.credential");
    let file = quote(&path);
    format!("chmod 600 {file}\nmkdir -p ~/dfs\ndfs-mount -o hard --credential {file} ~/dfs")
}

impl ClientCommands {
    pub fn new(identity: &str, key: &AccessKey, s3: Option<&Endpoint>, webdav: Option<&Endpoint>) -> Self {
        let access = quote(&key.access_key);
        let secret = quote(&key.secret_key);
        let s3 = s3.map(|endpoint| quote(&endpoint.url));
        let webdav = webdav.map(|endpoint| quote(&endpoint.url));

        // WebDAV comes first, since it also shows files outside buckets. Without `--obscure`, rclone takes
        // the secret key for one that is obscured already.
        let backend = match (&webdav, &s3) {
            (Some(url), _) => Some(format!("webdav url={url} \\\n  user={access} pass={secret} --obscure")),
            (None, Some(url)) => Some(format!(
                "s3 provider=Other endpoint={url} \\\n  access_key_id={access} secret_access_key={secret}"
            )),
            (None, None) => None,
        };
        let remote = format!("dfs-{}", identity.replace(|c: char| !c.is_ascii_alphanumeric(), "-"));

        Self {
            mount: mount(identity),
            s3: s3.map(|url| {
                format!(
                    "export AWS_ACCESS_KEY_ID={access}\nexport AWS_SECRET_ACCESS_KEY={secret}\n\
                     aws --endpoint-url {url} s3 ls"
                )
            }),
            rclone: backend
                .map(|backend| format!("rclone config create {remote} {backend}\nrclone lsf {remote}:")),
            webdav: webdav.map(|url| {
                format!("curl --fail --user {access}:{secret} \\\n  -X PROPFIND -H 'Depth: 1' {url}/")
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_stays_one_word_and_a_name_is_no_option() {
        let endpoint = Endpoint { url: "http://a;$(b):1".into(), unreachable: false };
        let commands = ClientCommands::new("-n", &AccessKey::default(), Some(&endpoint), Some(&endpoint));
        for command in [commands.s3, commands.rclone, commands.webdav] {
            assert!(command.unwrap().contains("'http://a;$(b):1'"));
        }
        assert!(commands.mount.starts_with("chmod 600 ./-n.credential\n"));
    }
}
