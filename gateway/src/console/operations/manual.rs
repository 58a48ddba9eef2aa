//! The pages of the manual that remedies lead to. They are compiled in, so they need neither the internet nor
//! a leader. A section is sent as a tree, because the console never turns text into HTML.

use crate::console::messages::{Form, Json, Reply};
use crate::console::request::request;
use crate::http::Failure;
use hyper::StatusCode;
use pulldown_cmark::{Event, HeadingLevel, Options, Parser, Tag};
use schemars::JsonSchema;
use serde::Serialize;

macro_rules! pages {
    ($($name:literal)*) => {
        &[$(($name, include_str!(concat!("../../../../docs/operations/", $name, ".md")))),*]
    };
}

const PAGES: &[(&str, &str)] = pages! {
    "backup" "maintain" "monitor" "quotas" "recover" "secure" "size" "storage" "troubleshooting" "undo"
    "upgrade"
};

/// An element of a section, or a run of its text.
#[derive(Default, Serialize, JsonSchema)]
struct ManualNode {
    /// The name of an HTML element. Empty: it is text.
    tag: &'static str,
    text: String,
    /// Where a link leads.
    topic: Option<String>,
    children: Vec<ManualNode>,
    #[serde(skip)]
    level: Option<HeadingLevel>,
}

impl ManualNode {
    fn leaf(tag: &'static str, text: &str) -> Self {
        Self { tag, text: text.to_owned(), ..Self::default() }
    }

    fn all_text(&self) -> String {
        self.children.iter().fold(self.text.clone(), |text, child| text + &child.all_text())
    }

    fn anchor(&self) -> String {
        let title = self.all_text().to_lowercase().replace(' ', "-");
        title.chars().filter(|letter| letter.is_alphanumeric() || "-_".contains(*letter)).collect()
    }
}

#[derive(Serialize, JsonSchema)]
pub struct ManualSection {
    title: String,
    content: Vec<ManualNode>,
}

fn source(page: &str) -> Option<&'static str> {
    PAGES.iter().find(|(name, _)| *name == page).map(|(_, text)| *text)
}

/// None: the link leaves these pages.
fn topic_of(link: &str, page: &str) -> Option<String> {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let page = if file.is_empty() { page } else { file.strip_suffix(".md")? };
    source(page).map(|_| format!("{page}#{anchor}"))
}

fn element(tag: &Tag<'_>, page: &str) -> ManualNode {
    let name = match tag {
        Tag::Heading { level, .. } => {
            return ManualNode { level: Some(*level), ..ManualNode::leaf("h3", "") };
        }
        Tag::Link { dest_url, .. } => {
            return ManualNode { topic: topic_of(dest_url, page), ..ManualNode::leaf("span", "") };
        }
        Tag::Paragraph => "p",
        Tag::CodeBlock(_) => "pre",
        Tag::List(Some(_)) => "ol",
        Tag::List(None) => "ul",
        Tag::Item => "li",
        Tag::Table(_) => "table",
        Tag::TableHead | Tag::TableRow => "tr",
        Tag::TableCell => "td",
        Tag::Emphasis => "em",
        Tag::Strong => "strong",
        _ => "span",
    };
    ManualNode::leaf(name, "")
}

/// The nodes up to the end of the enclosing element.
fn parse(events: &mut Parser<'_>, page: &str) -> Vec<ManualNode> {
    let mut nodes = Vec::new();
    while let Some(event) = events.next() {
        nodes.push(match event {
            Event::End(_) => break,
            Event::Start(tag) => ManualNode { children: parse(events, page), ..element(&tag, page) },
            Event::Code(text) => ManualNode::leaf("code", &text),
            Event::Text(text) | Event::InlineHtml(text) => ManualNode::leaf("", &text),
            _ => ManualNode::leaf("", " "),
        });
    }
    nodes
}

pub fn find(topic: &str) -> Option<ManualSection> {
    let (page, anchor) = topic.split_once('#').unwrap_or((topic, ""));
    let mut blocks = parse(&mut Parser::new_ext(source(page)?, Options::ENABLE_TABLES), page).into_iter();

    let heading =
        blocks.find(|block| block.level.is_some() && (anchor.is_empty() || block.anchor() == anchor))?;
    let content = blocks.take_while(|block| block.level.is_none() || block.level > heading.level).collect();
    Some(ManualSection { title: heading.all_text(), content })
}

request! {
    pub struct ManualRequest {
        /// A page, or a page and a section, such as `maintain#reclaim-space`.
        topic: String,
    }
}

pub async fn read(Form(request): Form<ManualRequest>) -> Reply<ManualSection> {
    find(&request.topic)
        .map(Json)
        .ok_or_else(|| Failure::new(StatusCode::NOT_FOUND, "The manual has no such section."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_section_has_its_subsections_and_ends_at_the_next() {
        let section = find("backup#automatic-backups").unwrap();
        let blocks: Vec<_> = section.content.iter().map(ManualNode::all_text).collect();
        assert_eq!(section.title, "Automatic backups");
        assert!(blocks.contains(&"Warnings".into()) && !blocks.contains(&"Verify a backup".into()));
        assert!(["backup#none", "../FORMATS", ""].into_iter().all(|topic| find(topic).is_none()));
    }

    #[test]
    fn every_link_leads_to_a_section() {
        let mut nodes: Vec<_> = PAGES.iter().flat_map(|(page, _)| find(page).unwrap().content).collect();
        let mut topics = std::collections::BTreeSet::new();
        while let Some(node) = nodes.pop() {
            topics.extend(node.topic);
            nodes.extend(node.children);
        }

        assert!(topics.contains("maintain#reclaim-space"));
        for topic in topics {
            assert!(find(&topic).is_some(), "{topic}");
        }
    }
}
