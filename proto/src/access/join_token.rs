//! Join tokens: the text with which a new machine finds a cluster, verifies it, and obtains a credential.
//!
//! Version 1 is `dfs1.ROLE.FINGERPRINT.SECRET@HOST:PORT,…`. The fingerprint and the secret have 32 hex digits
//! each. Several roles are joined by `+`.

use super::digest;
use crate::address;
use crate::v1::Role;
use hex::FromHex;
use std::fmt;
use std::str::FromStr;

/// The longest token, in bytes.
const LENGTH_MAX: usize = 4096;
const INVALID: &str = "this is not a join token: copy the whole line that `dfs cluster token` prints";

/// A parsed join token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinToken {
    pub role: Role,
    /// The [`fingerprint`] of the cluster's certificate authority.
    pub authority: [u8; 16],
    pub secret: [u8; 16],
    pub masters: Vec<String>,
}

/// The first half of the SHA-256 of a certificate in DER.
#[must_use]
pub fn fingerprint(certificate: &[u8]) -> [u8; 16] {
    *digest(certificate).first_chunk().expect("32 bytes")
}

impl JoinToken {
    /// The text of this token, when it is also valid in further roles.
    #[must_use]
    pub fn to_text(&self, further_roles: &[Role]) -> String {
        let roles: Vec<_> = [&self.role].into_iter().chain(further_roles).map(|role| role.name()).collect();
        let authority = hex::encode(self.authority);
        let secret = hex::encode(self.secret);
        format!("dfs1.{}.{authority}.{secret}@{}", roles.join("+"), self.masters.join(","))
    }

    /// Parses a text into one token for each of its roles. There is at least one.
    ///
    /// # Errors
    /// A line for the user.
    pub fn parse_all(text: &str) -> Result<Vec<Self>, &'static str> {
        let [version, roles, rest] = text.splitn(3, '.').collect::<Vec<_>>()[..] else { return Err(INVALID) };

        let mut tokens = Vec::new();
        for role in roles.split('+') {
            let token: Self = format!("{version}.{role}.{rest}").parse()?;
            if tokens.contains(&token) {
                return Err(INVALID);
            }
            tokens.push(token);
        }
        Ok(tokens)
    }
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.to_text(&[]))
    }
}

impl FromStr for JoinToken {
    type Err = &'static str;

    /// White space is ignored, because a pasted token may have been wrapped.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = || {
            let text: String = (text.len() <= LENGTH_MAX).then(|| text.split_whitespace().collect())?;
            let (head, masters) = text.split_once('@')?;
            let ["dfs1", role, authority, secret] = head.split('.').collect::<Vec<_>>()[..] else {
                return None;
            };

            let masters = masters.split(',').map(|master| address::port(master).map(|_| master.to_owned()));
            Some(Self {
                role: Role::named(role)?,
                authority: FromHex::from_hex(authority).ok()?,
                secret: FromHex::from_hex(secret).ok()?,
                masters: masters.collect::<Option<_>>()?,
            })
        };
        parse().ok_or(INVALID)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_token_survives_wrapping_but_not_truncation(
            authority: [u8; 16],
            secret: [u8; 16],
            at in 0_usize..80,
        ) {
            let masters = vec!["a.example.net:7100".to_owned(), "[::1]:2".to_owned()];
            let token = JoinToken { role: Role::Chunkd, authority, secret, masters };
            let text = token.to_string();
            prop_assert_eq!(format!("{}\r\n {}\n", &text[..at], &text[at..]).parse(), Ok(token));
            prop_assert!(text[..at].parse::<JoinToken>().is_err());
        }
    }

    #[test]
    fn a_text_has_each_role_once() {
        let token =
            |role| JoinToken { role, authority: [1; 16], secret: [2; 16], masters: vec!["a.b:1".into()] };
        let parsed = |further: &[Role]| JoinToken::parse_all(&token(Role::Master).to_text(further));
        assert_eq!(parsed(&[]), Ok(vec![token(Role::Master)]));
        assert_eq!(parsed(&[Role::Machine]), Ok(vec![token(Role::Master), token(Role::Machine)]));
        assert_eq!(parsed(&[Role::Master]), Err(INVALID));
        assert_eq!(parsed(&[Role::Unspecified]), Err(INVALID));
    }
}
