//! The checksums that come with a PUT: `Content-MD5`, and `OC-Checksum` of ownCloud's and Nextcloud's clients.

use crate::http::Failure;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use hyper::{HeaderMap, StatusCode};
use s3s::crypto::{Checksum, Md5, Sha1, Sha256};

enum Hasher {
    Md5(Md5),
    Sha1(Sha1),
    Sha256(Sha256),
}

/// Each hasher with the sum that it must reach.
pub struct Checksums(Vec<(Hasher, Vec<u8>)>);

impl Checksums {
    pub fn of_request(headers: &HeaderMap) -> Result<Self, Failure> {
        let malformed = || Failure::bad_request("A checksum header is malformed.");
        let mut expected = Vec::new();
        if let Some(md5) = headers.get("content-md5") {
            expected.push((Hasher::Md5(Md5::new()), BASE64_STANDARD.decode(md5).map_err(|_| malformed())?));
        }

        let list = headers.get("oc-checksum").map(|list| String::from_utf8_lossy(list.as_bytes()));
        for item in list.unwrap_or_default().split_whitespace() {
            let (algorithm, sum) = item.split_once(':').ok_or_else(malformed)?;
            let hasher = match algorithm.to_ascii_uppercase().as_str() {
                "MD5" => Hasher::Md5(Md5::new()),
                "SHA1" => Hasher::Sha1(Sha1::new()),
                "SHA256" => Hasher::Sha256(Sha256::new()),
                _ => return Err(Failure::new(StatusCode::NOT_IMPLEMENTED, "Use MD5, SHA1 or SHA256.")),
            };
            expected.push((hasher, hex::decode(sum).map_err(|_| malformed())?));
        }
        Ok(Self(expected))
    }

    pub fn update(&mut self, data: &[u8]) {
        for (hasher, _) in &mut self.0 {
            match hasher {
                Hasher::Md5(hasher) => hasher.update(data),
                Hasher::Sha1(hasher) => hasher.update(data),
                Hasher::Sha256(hasher) => hasher.update(data),
            }
        }
    }

    pub fn verify(self) -> Result<(), Failure> {
        let all_match = self.0.into_iter().all(|(hasher, sum)| match hasher {
            Hasher::Md5(hasher) => hasher.finalize()[..] == sum,
            Hasher::Sha1(hasher) => hasher.finalize()[..] == sum,
            Hasher::Sha256(hasher) => hasher.finalize()[..] == sum,
        });
        if all_match { Ok(()) } else { Err(Failure::bad_request("The checksum does not match the data.")) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::testing::headers;

    fn verify(head: &str, body: &[u8]) -> Result<(), Failure> {
        let mut checksums = Checksums::of_request(&headers(head))?;
        checksums.update(body);
        checksums.verify()
    }

    #[test]
    fn a_checksum_is_verified_or_refused() {
        for head in [
            "content-md5: kAFQmDzST7DWlj99KOF/cg==",
            "oc-checksum: SHA1:a9993e364706816aba3e25717850c26c9cd0d89d",
        ] {
            verify(head, b"abc").unwrap();
            assert_eq!(verify(head, b"abd").unwrap_err().status(), 400);
        }
        assert_eq!(verify("oc-checksum: Adler32:024d0127", b"abc").unwrap_err().status(), 501);
    }
}
