//! Refuses the parts of a request's XML that the library would skip: unknown elements in the root and in a list,
//! CDATA, and text in place of elements. A misspelt restriction must not count as no restriction.

use crate::s3::errors::{Result, refuse};
use xml::reader::{EventReader, XmlEvent};

/// The elements whose children the library does not check.
const CHILDREN: [(&str, &[&str]); 17] = [
    ("AccessControlList", &["Grant"]),
    ("AccessControlPolicy", &["AccessControlList", "Owner"]),
    ("BucketLifecycleConfiguration", &["Rule"]),
    ("CORSConfiguration", &["CORSRule"]),
    ("CompleteMultipartUpload", &["Part"]),
    ("CreateBucketConfiguration", &["LocationConstraint", "Tags"]),
    ("Delete", &["Object", "Quiet"]),
    ("LegalHold", &["Status"]),
    ("LifecycleConfiguration", &["Rule"]),
    ("ObjectLockConfiguration", &["ObjectLockEnabled", "Rule"]),
    ("OwnershipControls", &["Rule"]),
    (
        "PublicAccessBlockConfiguration",
        &["BlockPublicAcls", "BlockPublicPolicy", "IgnorePublicAcls", "RestrictPublicBuckets"],
    ),
    ("Retention", &["Mode", "RetainUntilDate"]),
    ("ServerSideEncryptionConfiguration", &["Rule"]),
    ("TagSet", &["Tag"]),
    ("Tagging", &["TagSet"]),
    ("VersioningConfiguration", &["MfaDelete", "Status"]),
];

/// The other elements that have no text, and mean something when they are empty.
const CONTAINERS: [&str; 8] = [
    "AbortIncompleteMultipartUpload",
    "And",
    "Expiration",
    "Filter",
    "NoncurrentVersionExpiration",
    "Rule",
    "Tag",
    "Tags",
];

fn children_of(parent: &str) -> Option<&'static [&'static str]> {
    CHILDREN.into_iter().find(|(name, _)| *name == parent).map(|(_, children)| children)
}

/// The library judges what is not well-formed, because it accepts control characters in keys.
pub fn check(xml: &[u8]) -> Result<()> {
    // The library drops CDATA, which would make a rule for one prefix expire the whole bucket.
    if xml.windows(3).any(|bytes| bytes == b"<![") {
        refuse!(MalformedXML, "CDATA sections are not supported.");
    }

    let mut open: Vec<String> = Vec::new();
    for event in EventReader::new(xml.trim_ascii_start()).into_iter().map_while(std::result::Result::ok) {
        let parent = open.last().map_or("", String::as_str);
        match event {
            XmlEvent::StartElement { name, .. } => {
                let name = name.borrow().to_repr();
                if children_of(parent).is_some_and(|known| !known.contains(&&*name)) {
                    refuse!(MalformedXML, "The element {name} is not supported in {parent}.");
                }
                open.push(name);
            }
            XmlEvent::EndElement { .. } => drop(open.pop()),
            XmlEvent::Characters(_) if children_of(parent).is_some() || CONTAINERS.contains(&parent) => {
                refuse!(MalformedXML, "The element {parent} has other elements, and no text.");
            }
            _ => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::s3::errors::outcome;

    #[test]
    fn nothing_is_skipped() {
        for (xml, code) in [
            ("<Tagging xmlns=\"a\">\n <TagSet><Tag><Key>Filter</Key></Tag></TagSet></Tagging>", "OK"),
            ("<Delete><Object><Key>\u{1}</Key></Object></Delete>", "OK"),
            ("<Tagging><TagSet><tag/></TagSet></Tagging>", "MalformedXML"),
            ("<Retention><RetainUntil>2030</RetainUntil></Retention>", "MalformedXML"),
            ("<Rule><Filter>tmp/</Filter></Rule>", "MalformedXML"),
        ] {
            assert_eq!(outcome(check(xml.as_bytes())), code, "{xml}");
        }
    }
}
