//! Dead properties, as JSON in one extended attribute (docs/FORMATS.md).
//!
//! A dead property is an XML element that a client stores on a resource, and that means nothing to the
//! server. Its namespace and name identify it; its prefix does not.

use dav_server::fs::DavProp;
use dfs_client::{File, FsResult, Inode};
use hyper::StatusCode;

/// The number is the format's version.
const XATTR: &[u8] = b"user.webdav.v1";

pub fn is_same(a: &DavProp, b: &DavProp) -> bool {
    (&a.name, &a.namespace) == (&b.name, &b.namespace)
}

/// None: there is nothing to store, and the attribute is removed.
pub fn encode(properties: &[DavProp]) -> Option<Vec<u8>> {
    let elements: Vec<_> =
        properties.iter().filter_map(|property| str::from_utf8(property.xml.as_ref()?).ok()).collect();
    (!elements.is_empty()).then(|| serde_json::to_vec(&elements).expect("only strings"))
}

/// Any user of a mount can write the attribute, so the names come from the checked XML.
pub fn decode(json: &[u8]) -> Vec<DavProp> {
    let elements: Vec<String> = serde_json::from_slice(json).unwrap_or_default();
    elements.into_iter().map(String::into_bytes).filter_map(parse_element).collect()
}

fn parse_element(xml: Vec<u8>) -> Option<DavProp> {
    if !super::guard::is_safe_xml(&xml) {
        return None;
    }
    let xmltree::Element { name, prefix, namespace, .. } = xmltree::Element::parse(&xml[..]).ok()?;
    Some(DavProp { name, prefix, namespace, xml: Some(xml) })
}

/// Sets (true) and removes (false) properties, in the order of the request.
fn apply(properties: &mut Vec<DavProp>, changes: &[(bool, DavProp)]) {
    for (sets, property) in changes {
        properties.retain(|old| !is_same(old, property));
        if *sets {
            properties.push(property.clone());
        }
    }
}

pub async fn load(inode: &Inode) -> FsResult<Vec<DavProp>> {
    Ok(inode.xattr(XATTR).await?.map(|json| decode(&json)).unwrap_or_default())
}

/// Makes all changes or none, because they are one write.
pub async fn patch(inode: &Inode, changes: Vec<(bool, DavProp)>) -> FsResult<Vec<(StatusCode, DavProp)>> {
    let mut properties = load(inode).await?;
    apply(&mut properties, &changes);
    inode.set_xattr(XATTR, encode(&properties).map(Into::into)).await?;

    Ok(changes.into_iter().map(|(_, property)| (StatusCode::OK, DavProp { xml: None, ..property })).collect())
}

pub async fn copy(from: &Inode, to: &File) -> FsResult<()> {
    match from.xattr(XATTR).await? {
        None => Ok(()),
        stored => to.inode().await?.set_xattr(XATTR, stored).await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    fn property(prefix: &str, namespace: &str, name: &str, text: &str) -> DavProp {
        let value = xml::escape::escape_str_attribute(text);
        DavProp::new(name.into(), prefix.into(), namespace.into(), value.into())
    }

    prop_compose! {
        fn any_property()(
            prefix in "[a-w]{1,3}",
            namespace in "urn:[a-z/:.]{1,9}",
            name in "[a-zé][a-z0-9._-]{0,9}",
            text in r#"(\PC|["\\<&\n]){0,20}"#,
        ) -> DavProp {
            property(&prefix, &namespace, &name, &text)
        }
    }

    proptest! {
        #[test]
        fn properties_survive_a_round_trip(properties in vec(any_property(), 1..5)) {
            let decoded = decode(&encode(&properties).unwrap());
            // The library's type has no `PartialEq`.
            prop_assert_eq!(format!("{decoded:?}"), format!("{properties:?}"));
        }
    }

    #[test]
    fn version_1_is_read_and_written_unchanged() {
        let stored = br#"["<colour xmlns=\"urn:x\">red</colour>"]"#;
        let decoded = decode(stored);
        assert!(is_same(&decoded[0], &property("p", "urn:x", "colour", "")));
        assert_eq!(encode(&decoded).unwrap(), stored);
    }

    #[test]
    fn a_bad_element_does_not_hide_the_others() {
        let decoded = decode(br#"["", "<open>", "<!DOCTYPE a><a/>", "<good/>"]"#);
        assert_eq!(encode(&decoded).unwrap(), br#"["<good/>"]"#);
        assert!(decode(b"{").is_empty());
    }

    #[test]
    fn changes_apply_in_order_by_namespace_and_name() {
        let other = property("p", "urn:y", "a", "other");
        let new = property("q", "urn:x", "a", "new");
        let mut all = vec![property("p", "urn:x", "a", "old"), other.clone()];

        apply(&mut all, &[(true, new.clone())]);
        assert_eq!(encode(&all), encode(&[other.clone(), new.clone()]));

        apply(&mut all, &[(true, new.clone()), (false, new), (false, other)]);
        assert_eq!(encode(&all), None);
    }
}
