//! The pages of a folder.

use super::entry::Entry;
use super::resumable;
use super::selection::{check_changeable, find};
use super::walk::{Node, Walk, at, is_shown};
use crate::console::messages::{Form, Json, Reply};
use crate::console::request::request;
use crate::console::user::User;
use crate::http::{self, Field};
use crate::sorted_dirs::natural::{self, Order};
use crate::sorted_dirs::{View, children, without_slash};
use dfs_client::v1::Kind;
use dfs_client::{Attr, ErrorCode, FsResult, InodeNo};
use schemars::JsonSchema;
use serde::Serialize;

const PAGE: usize = 100;
/// A folder with no more entries is read and sorted without a noticeable wait.
const PROMPT_ENTRIES_MAX: u64 = 4096;

type Name = Box<[u8]>;

request! {
    pub struct ListRequest {
        /// The folder.
        path: Vec<u8>,
        /// `name`, `size` or `modified`. By default the names are in natural order.
        sort: String,
        /// Reverses the order.
        descending: bool,
        /// The `next` of the page before. Changes of other entries do not shift the pages.
        after: Vec<u8>,
        /// How many entries to skip.
        offset: Field<usize>,
        /// Allows a provisional page, if a large folder would have to be read first.
        quick: bool,
    }
}

#[derive(Default, Serialize, JsonSchema)]
pub struct Listing {
    entries: Vec<Entry>,
    total: usize,
    /// The number of entries on a full page.
    page: usize,
    /// Percent-encoded. Null on the last page.
    next: Option<String>,
    /// The entries are a sample. Ask again without `quick`.
    provisional: bool,
    /// Whether the user may add and remove entries. It is false on a page that follows `after`.
    writable: bool,
    /// The folder is part of a snapshot.
    snapshot: bool,
    /// Up to 100 unfinished uploads, with the bytes that have arrived.
    uploads: Vec<Unfinished>,
}

#[derive(Serialize, JsonSchema)]
struct Unfinished {
    #[serde(flatten)]
    entry: Entry,
    /// The user has begun it, and may discard it.
    own: bool,
}

/// A place in a listing: the value that it is sorted by, and the name, with a slash for a folder.
#[derive(Clone, Debug, PartialEq)]
struct Position {
    value: i128,
    name: Name,
}

impl Position {
    fn parse(text: &[u8]) -> Option<Self> {
        let (value, name) = text.split_at(text.iter().position(|byte| *byte == b'/')?);
        Some(Self { value: str::from_utf8(value).ok()?.parse().ok()?, name: name[1..].into() })
    }

    fn format(&self) -> String {
        format!("{}/{}", self.value, http::encode(&self.name))
    }

    fn key(&self) -> (bool, i128, Vec<u8>) {
        (!self.name.ends_with(b"/"), self.value, natural::key(without_slash(&self.name)))
    }
}

impl ListRequest {
    fn sorts_by_name(&self) -> bool {
        !matches!(&*self.sort, "size" | "modified")
    }

    fn position(&self, name: &[u8], attr: &Attr) -> Position {
        let value: i128 = match &*self.sort {
            "size" => attr.size.into(),
            "modified" => attr.mtime.unwrap_or_default().seconds.into(),
            _ => 0,
        };
        let name = if attr.kind() == Kind::Dir { [name, b"/"].concat().into() } else { name.into() };
        Position { value: if self.descending { -value } else { value }, name }
    }
}

pub async fn list(user: User, Form(mut request): Form<ListRequest>) -> Reply<Listing> {
    let dir = find(&user.fs, &request.path).await?;
    let offset = std::mem::replace(&mut request.offset, Ok(None))?.unwrap_or(0);
    if !matches!(&*request.sort, "" | "name" | "size" | "modified") {
        return Err(http::Failure::bad_request("sort: expected `name`, `size` or `modified`"));
    }

    let after = Position::parse(&request.after);
    if after.is_none() && !request.after.is_empty() {
        return Err(http::Failure::bad_request("after: expected the `next` of a page"));
    }

    let mut listing = Listing {
        page: PAGE,
        writable: after.is_none() && is_writable(&user, &dir).await?,
        snapshot: !InodeNo(dir.inode.attr().ino).is_live(),
        ..Listing::default()
    };

    let dirs = &user.tenant.dirs;
    let is_ready = request.sorts_by_name() && dirs.has_listing(&dir.inode, View::Console);
    if request.quick && dir.inode.attr().size > PROMPT_ENTRIES_MAX && !is_ready {
        let total = dir.inode.attr().size as usize;
        return Ok(Json(Listing {
            entries: sample(&dir, &request).await?,
            total,
            provisional: true,
            ..listing
        }));
    }

    let names = dirs.view(&dir.inode, View::Console).await.map_err(at(&dir.path))?;
    let order = dirs.natural.of(&names);
    let mut page = if request.sorts_by_name() {
        let following = follow_by_name(&names, &order, request.descending, after.as_ref());
        following.skip(offset).take(PAGE + 1).map(|name| Position { value: 0, name: name.clone() }).collect()
    } else {
        follow_by_attribute(&dir, &request, after.as_ref(), offset).await?
    };
    if page.len() > PAGE {
        page.truncate(PAGE);
        listing.next = page.last().map(Position::format);
    }

    listing.total = order.dirs.len() + order.files.len();
    listing.entries = look_up(&dir, page.into_iter().map(|position| position.name).collect()).await?;

    let parts = order.reserved.iter().take(PAGE).map(|at| names[*at].clone()).collect();
    for (name, part) in children(&dir.inode, parts).await? {
        let mut entry = Entry::new(&dir.path, &name, part.attr());
        entry.name = resumable::target_name(&entry.name).to_owned();
        listing.uploads.push(Unfinished { entry, own: resumable::is_own(&user.fs, &part) });
    }
    Ok(Json(listing))
}

async fn is_writable(user: &User, dir: &Node) -> FsResult<bool> {
    use ErrorCode::{ErrorAccess, ErrorNotPermitted, ErrorReadOnly};

    if user.tenant.delegation.identity.read_only {
        return Ok(false);
    }
    match check_changeable(&dir.inode).await {
        Err(error) if matches!(error.code, ErrorAccess | ErrorNotPermitted | ErrorReadOnly) => Ok(false),
        result => result.map(|()| true).map_err(at(&dir.path)),
    }
}

async fn look_up(dir: &Node, names: Vec<Name>) -> FsResult<Vec<Entry>> {
    let found = children(&dir.inode, names).await?;
    Ok(found.iter().map(|(name, inode)| Entry::new(&dir.path, name, inode.attr())).collect())
}

/// Entries of the first page that the masters send.
async fn sample(dir: &Node, request: &ListRequest) -> FsResult<Vec<Entry>> {
    let page = dir.inode.entries(0).await.map_err(at(&dir.path))?;
    let mut shown: Vec<_> = page.entries.into_iter().filter(is_shown).collect();
    shown.sort_by_cached_key(|entry| request.position(&entry.name, &entry.attr.unwrap_or_default()).key());

    shown.truncate(PAGE);
    Ok(shown
        .iter()
        .map(|entry| Entry::new(&dir.path, &entry.name, &entry.attr.unwrap_or_default()))
        .collect())
}

fn follow_by_name<'n>(
    names: &'n [Name],
    order: &'n Order,
    descending: bool,
    after: Option<&Position>,
) -> impl Iterator<Item = &'n Name> + use<'n> {
    let key_at = |at: &usize| natural::key(without_slash(&names[*at]));
    let beyond = |group: &'n [usize], key| {
        if descending {
            &group[..group.partition_point(|at| key_at(at) < key)]
        } else {
            &group[group.partition_point(|at| key_at(at) <= key)..]
        }
    };
    let groups: [&[usize]; 2] = match after.map(Position::key) {
        None => [&order.dirs, &order.files],
        Some((false, _, key)) => [beyond(&order.dirs, key), &order.files],
        Some((true, _, key)) => [&[], beyond(&order.files, key)],
    };

    groups.into_iter().flat_map(move |group| {
        (0..group.len()).map(move |at| &names[group[if descending { group.len() - 1 - at } else { at }]])
    })
}

/// Reads the whole folder, and keeps one entry more than a page.
async fn follow_by_attribute(
    dir: &Node,
    request: &ListRequest,
    after: Option<&Position>,
    offset: usize,
) -> FsResult<Vec<Position>> {
    let after = after.map(Position::key);
    let mut first = std::collections::BTreeMap::new();
    let mut walk = Walk::of(dir.clone());

    while let Some(page) = walk.next().await? {
        for (name, attr) in page.attributes().await? {
            let position = request.position(&name, &attr);
            let key = position.key();
            if Some(&key) > after.as_ref() {
                first.insert(key, position);
            }
            if first.len() > offset.saturating_add(PAGE + 1) {
                first.pop_last();
            }
        }
    }
    Ok(first.into_values().skip(offset).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::Parameters;

    #[test]
    fn folders_come_first_and_a_page_follows_a_name_that_is_gone() {
        let names = ["a", "b/", "c", "d/"].map(|name| Name::from(name.as_bytes()));
        let order = Order::new(&names);
        for (descending, after, expected) in [
            (false, "", "b/d/ac"),
            (true, "", "d/b/ca"),
            (false, "0/b/", "d/ac"),
            (true, "0/d/", "b/ca"),
            (false, "0/b", "c"),
            (true, "0/b", "a"),
            (true, "0/a", ""),
        ] {
            let after = Position::parse(after.as_bytes());
            let following = follow_by_name(&names, &order, descending, after.as_ref());
            assert_eq!(following.cloned().collect::<Vec<_>>().concat(), expected.as_bytes());
        }
    }

    #[test]
    fn folders_come_first_in_both_orders_of_sizes() {
        let attr = |(kind, size): (Kind, u64)| Attr { kind: kind.into(), size, ..Attr::default() };
        let mut all = [(Kind::File, u64::MAX), (Kind::Dir, 5), (Kind::File, 1)].map(attr);
        for (form, expected) in [("sort=size", [5, 1, u64::MAX]), ("sort=size&descending", [5, u64::MAX, 1])]
        {
            let request = ListRequest::from(&Parameters::parse(form));
            all.sort_by_key(|attr| request.position(b"a", attr).key());
            assert_eq!(all.map(|attr| attr.size), expected);
        }
    }
}
