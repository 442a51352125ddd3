//! Goal: the screen fits every terminal, and each action has its effect. Method: fixed samples.

use bytes::Bytes;
use fated_proto::etcdserverpb::{ResponseHeader, StatusResponse};
use unicode_width::UnicodeWidthStr;

use super::{
    keyspace::{KeyspaceSample, PrefixUsage},
    members::{MemberLoad, MemberSample},
    screen::{ScreenAction, TopScreen},
    table::{ScreenLine, TextStyle},
};

fn member(id: u64) -> MemberSample {
    let status = StatusResponse {
        header: Some(ResponseHeader {
            member_id: id,
            revision: 123_456_789,
            ..Default::default()
        }),
        version: "3.7.1".to_owned(),
        leader: 2,
        db_size: 1_900_000_000,
        db_size_quota: 2_147_483_648,
        raft_index: 200_000_000,
        raft_applied_index: 200_000_000,
        ..Default::default()
    };
    MemberSample {
        name: format!("ip-10-0-0-{id}.eu-central-1.compute.internal"),
        endpoint: format!("https://10.0.0.{id}:2379"),
        load: Ok(MemberLoad {
            status,
            writes: Some(10_000.0 * id as f64),
            reads: Some(150_000.0),
            fsync: Some(0.512),
            watchers: Some(100_000.0),
            busy: ["core", "api-0", "api-1", "io-backend", "io-wal"]
                .into_iter()
                .zip([61.0, 45.2, 93.0, 8.0, 70.0])
                .map(|(name, share)| (name.to_owned(), share))
                .collect(),
            ..Default::default()
        }),
    }
}

/// Returns fifty prefixes. A higher number has more keys and fewer writes.
fn keyspace(below: &str) -> KeyspaceSample {
    let prefixes = (0..50).map(|number| PrefixUsage {
        prefix: format!("{below}p{number:02}/").into(),
        keys: number,
        bytes: 100,
        writes: Some(100.0 - number as f64),
    });
    KeyspaceSample {
        below: below.to_owned().into(),
        leases: Some(3),
        prefixes: Ok(prefixes.collect()),
    }
}

fn screen() -> TopScreen {
    let mut screen = TopScreen::new(Bytes::new());
    let away = MemberSample {
        name: "lost".to_owned(),
        load: Err("connection refused".to_owned()),
        ..member(3)
    };
    screen.set_members(vec![member(1), member(2), away]);
    screen.set_keyspace(keyspace(""));
    screen
}

/// Applies actions and returns the selected line.
fn select(screen: &mut TopScreen, actions: &[ScreenAction]) -> String {
    for action in actions {
        screen.layout(80, 24);
        screen.on_action(*action);
    }
    let lines = screen.layout(80, 24);
    let selected = lines.iter().find(|line| line.is_selected);
    selected.map(ScreenLine::text).unwrap_or_default()
}

#[test]
fn large_figures_and_problems_fit_80_columns() {
    let lines = screen().layout(80, 24);
    let text: Vec<_> = lines.iter().map(ScreenLine::text).collect();
    assert_eq!(
        text[0],
        "2 of 3 members respond, revision 123456789, 3 leases"
    );
    assert!(text[1].ends_with("SYNC P99 WATCHES"), "{text:#?}");
    assert!(text[3].contains("leader") && text[3].ends_with("150000 512.0 ms  100000"));
    assert!(text.contains(&"lost: connection refused".to_owned()));
    let style = |part: &str| {
        lines[3]
            .spans
            .iter()
            .find(|it| it.0.contains(part))
            .unwrap()
            .1
    };
    assert_eq!(style("leader"), TextStyle::Good);
    assert_eq!(style("GB"), TextStyle::Warning);
    assert_eq!(style("512.0 ms"), TextStyle::Bad);
    assert!(screen().plain(140).contains("APPLIED"));
}

#[test]
fn busy_shares_are_wrapped_and_a_wide_screen_has_the_highest() {
    let narrow = screen().plain(80);
    let shares = "busy:  core 61%  api-0 45%  api-1 93%\n  io-backend 8%  io-wal 70%\n";
    assert_eq!(narrow.matches(shares).count(), 2, "{narrow}");
    let wide = screen().plain(200);
    assert!(
        wide.contains("CORE API\n") && wide.contains(" 61% 93%\n"),
        "{wide}"
    );
}

#[test]
fn every_size_is_filled_and_never_exceeded() {
    let mut screen = screen();
    let mut sample = keyspace("");
    sample.prefixes.as_mut().unwrap()[0].prefix = "鍵".repeat(70).into();
    screen.set_keyspace(sample);
    for (width, height) in (0..130)
        .step_by(3)
        .flat_map(|w| (0..30).map(move |h| (w, h)))
    {
        screen.on_action(ScreenAction::Rows(height as isize - 15));
        let lines = screen.layout(width, height);
        assert_eq!(lines.len(), height);
        assert!(lines.iter().all(|line| line.text().width() <= width));
    }
}

#[test]
fn stored_bytes_cannot_control_the_terminal() {
    let mut screen = screen();
    let mut sample = keyspace("");
    sample.prefixes.as_mut().unwrap()[0].prefix = Bytes::from_static(b"\x1b[2J\n\xff\xc2\x9b/");
    screen.set_keyspace(sample);
    assert!(select(&mut screen, &[]).starts_with(r"\u{1b}[2J\n\xff\u{9b}/"));
}

#[test]
fn scrolling_reaches_every_row_and_follows_updates() {
    let screen = &mut screen();
    for number in 1..50 {
        assert!(select(screen, &[ScreenAction::Rows(1)]).starts_with(&format!("p{number:02}/")));
    }
    assert!(select(screen, &[ScreenAction::Pages(1)]).starts_with("p49/"));
    let mut sample = keyspace("");
    sample.prefixes.as_mut().unwrap()[49].writes = Some(90.5);
    screen.set_keyspace(sample);
    assert!(select(screen, &[]).starts_with("p49/"));
    assert!(select(screen, &[ScreenAction::Rows(1)]).starts_with("p10/"));
    assert!(select(screen, &[ScreenAction::Rows(isize::MIN)]).starts_with("p00/"));
}

#[test]
fn both_tables_sort_by_value() {
    let screen = &mut screen();
    assert!(select(screen, &[ScreenAction::Sort(2)]).starts_with("p49/"));
    assert!(select(screen, &[ScreenAction::Reverse]).starts_with("p00/"));
    assert!(select(screen, &[ScreenAction::SwitchTable]).contains("follower"));
    assert!(select(screen, &[ScreenAction::Sort(5)]).contains("leader"));
    assert!(select(screen, &[ScreenAction::Reverse]).contains("away"));
}

#[test]
fn an_opened_prefix_shows_only_its_own_samples() {
    let screen = &mut screen();
    select(screen, &[ScreenAction::Rows(7), ScreenAction::Open]);
    assert_eq!(screen.prefix(), "p07/");
    screen.set_keyspace(keyspace(""));
    assert_eq!(select(screen, &[]), "");
    screen.set_keyspace(keyspace("p07/"));
    assert!(select(screen, &[]).starts_with("p07/p00/"));
    select(screen, &[ScreenAction::Back, ScreenAction::Back]);
    assert_eq!(screen.prefix(), "");
}
