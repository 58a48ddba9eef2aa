//! What operators learn of masters and chunk daemons before they take one out of service.

pub(super) mod report;
