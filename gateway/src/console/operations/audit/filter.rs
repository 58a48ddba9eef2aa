//! Selects events. The leader selects only by time, so the other filters apply here.

use crate::console::request::{Seconds, request};
use crate::http::Field;
use dfs_client::audit_events::{Event, Trail};

request! {
    pub struct Scope {
        /// Only events of the last so long, such as `1h`.
        pub since: Field<Seconds>,
        /// Each step of an upload is an event of its own.
        pub raw: bool,
    }
}

request! {
    /// An empty field matches every event.
    pub struct Filter {
        /// Only the events of this identity.
        identity: String,
        /// Any part of the name of the operation, or of a step of an upload.
        op: String,
        /// Only this path and everything below it, also under other names, and their share links.
        pub below: Vec<u8>,
    }
}

impl Filter {
    /// `trail`: that of the path.
    pub fn matches(&self, trail: &Trail, event: &Event) -> bool {
        let record = &event.record;
        let is_by_identity = self.identity.is_empty()
            || record.actor.as_ref().is_some_and(|actor| actor.identity == self.identity);
        let has_op = event.folded_ops.iter().chain([&record.op]).any(|op| op.contains(&self.op));
        let is_on_trail = self.below == b"/" || trail.matches(event.number, record);
        is_by_identity && has_op && is_on_trail
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::Parameters;
    use dfs_client::audit_events::Events;
    use dfs_client::v1;

    #[test]
    fn every_given_field_must_match() {
        let record = v1::AuditRecord {
            actor: Some(v1::Actor { identity: "alice".into(), ..Default::default() }),
            op: "rename".into(),
            path: "/from/a".into(),
            new_path: "/to/a".into(),
            ..Default::default()
        };
        let mut events = Events::new(false);
        events.push(0, 0, record);
        let event = events.pop().unwrap();
        let matches = |form| {
            let filter = Filter::from(&Parameters::parse(form));
            filter.matches(&Trail::new(&filter.below), &event)
        };

        for form in ["", "identity=alice&op=name&below=/from", "below=/to/"] {
            assert!(matches(form), "{form}");
        }
        for form in ["identity=ali", "identity=alice&op=unlink", "below=/fro"] {
            assert!(!matches(form), "{form}");
        }
    }
}
