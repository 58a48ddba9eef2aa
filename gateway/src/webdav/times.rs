//! The file times that clients set. Windows sends them as properties, which the library confirms and ignores.

use crate::http::{self, Failure, Response, text_header};
use chrono::DateTime;
use dfs_client::v1::{SetAttr, Timestamp};
use hyper::{HeaderMap, StatusCode};
use xmltree::{Element, XMLNode};

const WINDOWS_NAMESPACE: &str = "urn:schemas-microsoft-com:";

fn children(parent: &Element) -> impl Iterator<Item = &Element> {
    parent.children.iter().filter_map(XMLNode::as_element)
}

/// The times that a PROPPATCH sets, if any. The library reports malformed XML.
pub fn of_patch(xml: &[u8]) -> Result<Option<SetAttr>, Failure> {
    let Ok(update) = Element::parse(xml) else { return Ok(None) };
    let properties =
        children(&update).filter(|step| step.name == "set").flat_map(children).flat_map(children);

    let mut change = SetAttr::default();
    for property in properties.filter(|property| property.namespace.as_deref() == Some(WINDOWS_NAMESPACE)) {
        match property.name.as_str() {
            "Win32LastModifiedTime" => change.mtime = Some(parse_date(property)?),
            "Win32LastAccessTime" => change.atime = Some(parse_date(property)?),
            _ => {}
        }
    }
    Ok((change != SetAttr::default()).then_some(change))
}

fn parse_date(property: &Element) -> Result<Timestamp, Failure> {
    let date = DateTime::parse_from_rfc2822(property.get_text().unwrap_or_default().trim())
        .map_err(|_| Failure::bad_request(format!("{} is not an HTTP date.", property.name)))?;
    Ok(Timestamp { seconds: date.timestamp(), nanos: 0 })
}

/// Only a file's owner may set its times. With another status than 207, the client's whole save would fail.
pub fn refusal(path: &[u8]) -> Response {
    let href = http::encode(path);
    let xml = format!(
        "<D:multistatus xmlns:D=\"DAV:\"><D:response><D:href>{href}</D:href><D:propstat><D:prop>\
         <Win32LastModifiedTime xmlns=\"{WINDOWS_NAMESPACE}\"/></D:prop>\
         <D:status>HTTP/1.1 403 Forbidden</D:status></D:propstat></D:response></D:multistatus>"
    );

    let mut response = http::response("application/xml", xml);
    *response.status_mut() = StatusCode::MULTI_STATUS;
    response
}

/// Whether the library has refused a property of a PROPPATCH, and with it all others.
pub fn reports_refusal(multistatus: &[u8]) -> bool {
    let Ok(root) = Element::parse(multistatus) else { return true };
    let mut fields = children(&root).flat_map(children).flat_map(children);
    fields.any(|field| field.name == "status" && !field.get_text().unwrap_or_default().contains(" 200 "))
}

/// The modification time of a PUT, as the clients of ownCloud and Nextcloud send it: in seconds since 1970.
pub fn of_upload(headers: &HeaderMap) -> Result<Option<Timestamp>, Failure> {
    let Some(text) = text_header(headers, "x-oc-mtime") else { return Ok(None) };
    let whole = text.split_once('.').map_or(text, |(whole, _)| whole);
    let seconds =
        whole.parse().map_err(|_| Failure::bad_request("X-OC-Mtime is not a number of seconds."))?;
    Ok(Some(Timestamp { seconds, nanos: 0 }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::testing::headers;

    fn patch(step: &str, name: &str, value: &str) -> Result<Option<SetAttr>, Failure> {
        let property = format!("<{name} xmlns='{WINDOWS_NAMESPACE}'>{value}</{name}>");
        of_patch(
            format!("<propertyupdate><{step}><prop>{property}</prop></{step}></propertyupdate>").as_bytes(),
        )
    }

    #[test]
    fn windows_sets_two_times() {
        let date = "Thu, 01 Jan 1970 00:01:00 GMT";
        let time = Some(Timestamp { seconds: 60, nanos: 0 });
        assert_eq!(patch("set", "Win32LastModifiedTime", date).unwrap().unwrap().mtime, time);
        assert_eq!(patch("set", "Win32LastAccessTime", date).unwrap().unwrap().atime, time);
        assert_eq!(patch("set", "Win32CreationTime", date).unwrap(), None);
        assert_eq!(patch("remove", "Win32LastModifiedTime", "").unwrap(), None);
        assert_eq!(patch("set", "Win32LastModifiedTime", "today").unwrap_err().status(), 400);
    }

    #[test]
    fn one_refused_property_refuses_the_patch() {
        let answer = |code| format!("<m><r><propstat><status>HTTP/1.1 {code} X</status></propstat></r></m>");
        assert_eq!([200, 424].map(|code| reports_refusal(answer(code).as_bytes())), [false, true]);
    }

    #[test]
    fn an_upload_has_whole_seconds() {
        assert_eq!(of_upload(&headers("x-oc-mtime: 60.5")).unwrap().unwrap().seconds, 60);
        assert!(of_upload(&headers("x-oc-mtime: now")).is_err());
    }
}
