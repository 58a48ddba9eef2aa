//! Each log is written as steps `OP INODE PATH [DETAIL]`, with `~` for the reserved prefix.

use super::*;

/// `eve:` marks another actor's step, and `denied:` a refused one.
fn record(step: &str) -> AuditRecord {
    let step = step.trim().replace('~', crate::TEMPORARY_PREFIX);
    let (mark, step) = step.split_once(':').unwrap_or(("", &step));
    let words: Vec<_> = step.split(' ').collect();
    let (path, new_path) = words[2].split_once('>').unwrap_or((words[2], ""));

    AuditRecord {
        actor: Some(Actor { uid: Some((mark == "eve").into()), ..Actor::default() }),
        error: if mark == "denied" { "access".into() } else { String::new() },
        op: words[0].into(),
        ino: words[1].parse().unwrap(),
        path: path.to_owned().into(),
        new_path: new_path.to_owned().into(),
        detail: words[3..].join(" "),
        ..AuditRecord::default()
    }
}

fn run(mut events: Events, log: &str) -> Vec<String> {
    let mut all = Vec::new();
    for (number, step) in (0..).zip(log.split(';')) {
        events.push(number, 0, record(step));
        all.extend(std::iter::from_fn(|| events.pop()));
    }
    events.end();
    all.extend(std::iter::from_fn(|| events.pop()));

    assert!(all.is_sorted_by_key(|event| event.number));
    assert_eq!(all.iter().map(|event| event.records).sum::<u64>(), log.split(';').count() as u64);
    assert!(events.drafts.is_empty() && events.dirs.is_empty() && events.uploads.is_empty());

    let line =
        |Event { record, .. }| format!("{} {} {}", record.op, record.path.escape_ascii(), record.detail);
    all.into_iter().map(|event| line(event).trim().to_owned()).collect()
}

fn fold(log: &str) -> Vec<String> {
    run(Events::new(true), log)
}

#[test]
fn each_way_to_upload_is_one_event() {
    for log in [
        "create 1 /?; write 1 /?; link 1 /a",
        "create 1 /?; write 1 /?; link 1 /~-1; rename 1 /~-1>/a",
        "create 1 /?; write 1 /?; copy_range 9 /a from_ino=1",
        "create 1 /?; link 1 /~-part-f-a; write 1 /~-part-f-a; rename 1 /~-part-f-a>/a",
        "create 1 /~-part-f; link 1 /~-1; rename 1 /~-1>/a; unlink 1 /~-part-f",
        "create 1 /~-part-f; create 2 /?; copy_range 2 /? from_ino=1; link 2 /a; unlink 1 /~-part-f",
        "mkdir 1 /~s-0; set_trash 1 /~s-0 seconds=0; mkdir 2 /~s-0/u; create 3 /~s-0/u/?; link 3 /~s-0/u/1;
         create 4 /?; copy_range 4 /? from_ino=3; link 4 /a; unlink 3 /~s-0/u/1;
         rmdir 2 /~s-0/u; rmdir 1 /~s-0",
    ] {
        assert_eq!(fold(log), ["upload /a"], "{log}");
    }
}

#[test]
fn a_reserved_name_hides_nothing() {
    for log in [
        "create 1 /?; write 1 /?",
        "create 1 /~-1; write 1 /~-1; unlink 1 /~-1",
        "create 1 /~-1; write 1 /~-1; link 1 /a",
        "create 1 /? named; write 1 /?; link 1 /a",
        "create 1 /~-settings; rename 1 /~-settings>/a",
        "rename 1 /a>/~-1; write 1 /~-1; rename 1 /~-1>/a",
        "create 1 /~-1; eve:write 1 /~-1; rename 1 /~-1>/a",
        "create 1 /~-1; link 1 /a; write 1 /~-1; unlink 1 /~-1",
        "create 1 /~-1; rename 1 /~-1>/a exchange",
        "create 1 /?; denied:link 1 /a",
        "create 1 /a/~-1; write 1 /a/~-1; rename 1 /a/~-1>/b/x",
        "create 1 /a/~-1; link 1 /b/x; unlink 1 /a/~-1",
        "mkdir 1 /~s-0; rename 1 /~s-0>/a",
    ] {
        assert_eq!(fold(log), run(Events::new(false), log), "{log}");
    }
}

#[test]
fn what_lasts_stays_in_sight() {
    let log = "create 1 /?; copy_range 1 /? from_ino=7; setattr 1 /? mode=4755; link 1 /a; truncate 1 /a";
    assert_eq!(fold(log), ["copy /a from_ino=7 mode=4755", "truncate /a"]);

    let many: Vec<_> = (0..=DETAILS_MAX).map(|number| format!("setxattr 1 /? user.{number}")).collect();
    assert_eq!(fold(&format!("create 1 /?; {}; link 1 /a", many.join(";")))[0], "setxattr /? user.16");
}

#[test]
fn an_upload_beyond_the_window_keeps_its_records() {
    let events = Events { window_bytes: 2 * size_of::<Event>(), ..Events::default() };
    assert_eq!(run(events, "create 1 /?; mkdir 2 /d; link 1 /a"), ["create /?", "mkdir /d", "link /a"]);
}

proptest::proptest! {
    #[test]
    fn no_change_of_an_older_file_or_by_another_actor_disappears(
        steps in proptest::collection::vec(
            "(eve:)?((write|link|unlink) [129] /(a|~-1)|rename [129] /~-1>/a|copy_range [129] /a from_ino=[12])",
            1..12,
        )
    ) {
        let mut events = Events::new(true);
        let log = ["create 1 /?", "create 2 /~-1"].into_iter().chain(steps.iter().map(String::as_str));
        for (number, step) in (0..).zip(log.clone()) {
            events.push(number, 0, record(step));
        }

        for (number, step) in (0..).zip(log) {
            let must_stay = step.starts_with("eve") || record(step).ino == 9;
            assert!(!must_stay || events.held.contains_key(&number), "{step}");
        }
    }
}

#[test]
fn the_outcome_of_a_command_replaces_only_its_own_request() {
    let log = "request 0 - a; eve:request 0 - b; request 0 - b; denied:admin 0 - b";
    assert_eq!(run(Events::new(true), log), ["request - a", "request - b", "admin - b"]);
    assert_eq!(run(Events::new(false), log).len(), 4);
}
