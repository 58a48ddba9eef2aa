//! Keeps generated XML valid. A file's name may have characters that XML 1.0 cannot express, not even as
//! references, and one of them would make a client reject the whole listing.

use bytes::Bytes;

pub fn is_illegal(character: char) -> bool {
    matches!(character, '\0'..='\u{8}' | '\u{b}' | '\u{c}' | '\u{e}'..='\u{1f}' | '\u{fffe}' | '\u{ffff}')
}

/// Percent-encodes those characters.
pub fn legal(text: &str) -> String {
    let mut legal = String::with_capacity(text.len());
    for character in text.chars() {
        if is_illegal(character) {
            legal.push_str(&super::encode(character.to_string()));
        } else {
            legal.push(character);
        }
    }
    legal
}

/// [`legal`] for a document. Also escapes carriage returns, which a parser would change to line feeds.
pub fn make_valid(xml: Bytes) -> Bytes {
    let text = String::from_utf8_lossy(&xml);
    if !text.contains(|character| is_illegal(character) || character == '\r') {
        return xml;
    }
    legal(&text).replace('\r', "&#13;").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_character_leaves_valid_xml() {
        assert_eq!(make_valid("<a>é\t\n\r\u{1}\u{ffff}</a>".into()), "<a>é\t\n&#13;%01%EF%BF%BF</a>");

        let all: String = ('\0'..'\u{10100}').filter(|character| !"<&".contains(*character)).collect();
        xmltree::Element::parse(&make_valid(format!("<a>{all}</a>").into())[..]).unwrap();
    }
}
