//! Tests of `fated chaos` as a process. At `--rate 100`, the first call starts a fault.

use std::{fs, net::TcpListener};

use fated::pb::etcdserverpb::RangeRequest;
use tempfile::TempDir;
use tonic::{Code, Request};

use crate::support::{
    Client, Process, TIMEOUT, permit::Permit, ports::free_port, server::command, wait_for,
};

const CLEAN_VERDICT: &str = "store: no guarantee is broken";

/// A running `fated chaos`. It is killed on drop.
struct ChaosProcess {
    process: Process,
    temporary: TempDir,
    _permit: Permit,
}

impl ChaosProcess {
    /// Starts the process. `script` is one further argument.
    fn start(flags: &str, script: Option<&str>) -> Self {
        let (_permit, temporary) = (Permit::take(1), TempDir::new().unwrap());
        let words = ["chaos"].into_iter().chain(flags.split(' ')).chain(script);
        let mut command = command(&Vec::from_iter(words.map(String::from)));
        command
            .env("TMPDIR", temporary.path())
            .env("PATH", std::env::var_os("PATH").unwrap_or_default())
            .env("TOOL", env!("CARGO_BIN_EXE_fatedctl"));
        let mut process = Process::new("fated chaos");
        process.launch(&mut command).unwrap();
        Self {
            process,
            temporary,
            _permit,
        }
    }

    /// Starts the members without a command, and returns a client of each.
    fn serve(faults: &str) -> (Self, Vec<Client>) {
        let chaos = Self::start(&format!("--seed 1 --rate 100 --faults {faults}"), None);
        let line = chaos.process.wait_log("export ETCD_ENDPOINTS=", TIMEOUT);
        let urls = line.split_once('=').unwrap().1.split(',');
        let clients = urls.map(Client::new);
        (chaos, clients.collect())
    }

    /// Checks the exit code, a part of the output and the cleanup. Returns the output.
    fn assert_exit(mut self, code: i32, needle: &str) -> String {
        // A search for a failure starts up to seven clusters, most of them one after another.
        let status = self.process.wait_exit(5 * TIMEOUT);
        let output = self.process.log().whole();
        assert_eq!(status.code(), Some(code), "{output}");
        assert!(output.contains(needle), "no {needle:?}:\n{output}");
        assert!(!output.contains("unplanned failure"), "{output}");
        assert_eq!(fs::read_dir(&self.temporary).unwrap().count(), 0);
        output
    }

    /// Sends Ctrl-C, checks the verdict and returns the output.
    fn interrupt(self) -> String {
        self.process.signal("INT");
        self.assert_exit(0, CLEAN_VERDICT)
    }
}

#[track_caller]
fn poll<T>(condition: impl FnMut() -> Option<T>) -> T {
    wait_for(TIMEOUT, condition).expect("the condition holds in time")
}

/// Returns true if the member has a key with this prefix. The local read starts no fault.
fn has_key(client: &Client, key: &str) -> bool {
    client.prefix(key, true).is_ok_and(|range| range.count > 0)
}

#[test]
fn the_seed_determines_the_printed_schedule() {
    let print = |seed| {
        let words = ["chaos", "--seed", seed, "--print-schedule", "50"].map(String::from);
        String::from_utf8(command(&words).output().unwrap().stdout).unwrap()
    };
    assert_eq!(print("7").lines().count(), 50);
    assert_eq!(print("7"), print("7"));
    assert_ne!(print("7"), print("8"));
}

/// Goal: each write has the printed fault, with etcd's text and the right effect on the store.
#[test]
fn writes_have_the_faults_of_the_printed_schedule() {
    let faults = "timeout,too-many-requests";
    let flags = format!("--seed 1 --rate 100 --faults {faults} --print-schedule");
    let schedule = ChaosProcess::start(&flags, None).assert_exit(0, "write 1: ");
    let (chaos, clients) = ChaosProcess::serve(faults);
    let mut kinds = vec![
        ("lost-response", "etcdserver: request timed out", true),
        ("lost-request", "etcdserver: request timed out", false),
        ("too-many-requests", "etcdserver: too many requests", false),
    ];
    for ordinal in 1..60 {
        let key = format!("write {ordinal}: ");
        let result = clients[0].put(key.clone(), "v");
        let mut names = kinds.iter().map(|(name, ..)| format!("{key}{name}"));
        if let Some(at) = names.position(|name| schedule.contains(&name)) {
            let (name, text, is_applied) = kinds.remove(at);
            assert_eq!(result.unwrap_err().message(), text);
            let stored = poll(|| clients[0].get(key.clone()).ok());
            assert_eq!(stored.is_some(), is_applied, "{name}");
        }
        if kinds.is_empty() {
            break;
        }
    }
    assert_eq!(kinds, []);
    assert!(chaos.interrupt().contains("#1 put \"write 1: \""));
}

#[test]
fn reads_fail_with_the_errors_of_etcd() {
    let (chaos, clients) = ChaosProcess::serve("no-leader,unavailable");
    for text in ["etcdserver: no leader", "etcdserver: leader changed"] {
        let error = poll(|| {
            let mut request = Request::new(RangeRequest {
                key: "k".into(),
                ..Default::default()
            });
            request
                .metadata_mut()
                .insert("hasleader", "true".parse().unwrap());
            let result = clients[0].run(clients[0].kv().range(request));
            result.err().filter(|error| error.message() == text)
        });
        assert_eq!(error.code(), Code::Unavailable);
    }
    chaos.interrupt();
}

#[test]
fn a_reset_ends_an_applied_write_and_the_watch_of_its_connection() {
    let (chaos, clients) = ChaosProcess::serve("connection");
    let mut watch = clients[0].watch_prefix("other", 0).unwrap();
    clients[0].put("k", "v").unwrap_err();
    watch.next(TIMEOUT).unwrap().unwrap_err();
    poll(|| has_key(&clients[0], "k").then_some(()));
    chaos.interrupt();
}

/// Method: repeats a run in which a busy machine has caused the election before any fault.
#[test]
fn faults_of_the_leader_cause_an_election_and_end() {
    for fault in ["leader-kill", "leader-pause", "leader-isolate"] {
        poll(|| {
            let (chaos, clients) = ChaosProcess::serve(fault);
            let term = clients[0].status().unwrap().raft_term;
            let put = || clients[0].put("k", "v").ok()?.header;
            poll(|| put().filter(|it| it.raft_term > term));
            poll(|| clients.iter().all(|it| has_key(it, "k")).then_some(()));
            chaos.interrupt().find(&format!(": {fault} ("))
        });
    }
}

/// Method: lower bounds of the duration, which a slow machine cannot violate. Repeats a run in
/// which an election has prevented the fault or moved it to another member.
#[test]
fn faults_of_disks_delay_a_write_at_the_leader() {
    for (fault, millis_min) in [("disk-slow", 100), ("disk-stall", 1000)] {
        poll(|| {
            let (chaos, clients) = ChaosProcess::serve(fault);
            let (leader, term) = poll(|| {
                clients.iter().find_map(|client| {
                    let status = client.status().unwrap();
                    let is_leader = status.leader == status.header.unwrap().member_id;
                    is_leader.then_some((client, status.raft_term))
                })
            });
            let start = std::time::Instant::now();
            let header = poll(|| leader.put("k", "v").ok()?.header);
            let is_delayed = start.elapsed().as_millis() >= millis_min;
            let has_fault = chaos.interrupt().contains(&format!(": {fault} ("));
            let is_affected = has_fault && header.raft_term == term;
            assert!(is_delayed || !is_affected, "{fault}");
            is_delayed.then_some(())
        });
    }
}

#[test]
fn a_new_member_serves_the_data_at_the_same_url() {
    let (chaos, clients) = ChaosProcess::serve("member");
    let id = |client: &Client| Some(client.status().ok()?.header?.member_id);
    let ids = || clients.iter().map(id).collect::<Option<Vec<_>>>();
    let before = poll(ids);
    poll(|| clients.iter().find_map(|client| client.put("k", "v").ok()));
    poll(|| {
        let is_replaced = ids()? != before;
        if !is_replaced {
            // A call during an election starts no fault, so the write may not have.
            drop(clients[0].get("k"));
        }
        is_replaced.then_some(())
    });
    poll(|| clients.iter().all(|it| has_key(it, "k")).then_some(()));
    chaos.interrupt();
}

/// Goal: a lease expires despite renewals. The verdict shows that it does not expire early.
#[test]
fn a_renewed_lease_expires() {
    let (chaos, clients) = ChaosProcess::serve("lease");
    let lease = poll(|| clients[0].grant(2, 0).ok()).id;
    poll(|| clients[0].keep_alive(lease).ok().filter(|it| it.ttl == 0));
    chaos.interrupt();
}

#[test]
fn watches_are_canceled_and_compacted() {
    let (chaos, clients) = ChaosProcess::serve("watch");
    let (client, mut error, mut compacted) = (&clients[0], None, None);
    let (error, revision) = poll(|| {
        let mut watch = client.watch_prefix("k", 0).ok()?;
        client.put("k", "v").and(client.put("other", "v")).ok()?;
        match watch.next(TIMEOUT).unwrap() {
            Ok(response) if response.canceled => compacted = Some(response.compact_revision),
            Ok(_) => {}
            Err(status) => error = Some(status.code()),
        }
        error.zip(compacted)
    });
    assert_eq!(error, Code::Unavailable);
    let old = RangeRequest {
        key: "k".into(),
        revision: revision - 1,
        ..Default::default()
    };
    assert_eq!(client.range(old).unwrap_err().code(), Code::OutOfRange);
    chaos.interrupt();
}

#[test]
fn a_command_gets_tls_a_user_and_its_variables() {
    let (files, port) = (TempDir::new().unwrap(), free_port());
    let flags = format!(
        "--faults none --tls --user ann:s3cret --port {port} --env A=url --env B=address \
         --report {0}/page --history {0}/calls -- sh -c",
        files.path().display()
    );
    let script = r#"echo "$A $B"; "$TOOL" --dial-timeout 60s --command-timeout 60s put k v || exit 9
        unset ETCDCTL_USER; "$TOOL" --dial-timeout 60s --command-timeout 60s get k; exit 3"#;
    let output = ChaosProcess::start(&flags, Some(script)).assert_exit(3, CLEAN_VERDICT);
    let variables = format!("https://127.0.0.1:{port} 127.0.0.1:{port}");
    for part in [
        &variables,
        "user name is empty",
        "repeat: fated chaos --seed ",
    ] {
        assert!(output.contains(part), "no {part:?}:\n{output}");
    }
    let read = |name| fs::read_to_string(files.path().join(name)).unwrap();
    assert!(read("calls").contains(r#"{"put":{"key":"k","value":"v"}}"#));
    assert!(read("page").contains("<html"));
    assert!(!(output + &read("calls")).contains("s3cret"));
}

/// Method: the command replaces the history with a FIFO, whose first read blocks the check.
#[test]
fn an_interrupted_check_leaves_no_files() {
    let files = TempDir::new().unwrap();
    let history = files.path().join("calls");
    let flags = format!("--history {} -- sh -c", history.display());
    let script = format!("rm {0}; mkfifo {0}; echo replaced", history.display());
    let chaos = ChaosProcess::start(&flags, Some(&script));
    chaos.process.wait_log("replaced", TIMEOUT);
    // Returns once the check has opened the file.
    let _writer = fs::File::create(&history).unwrap();
    chaos.process.signal("TERM");
    chaos.assert_exit(128 + 15, "members at");
}

#[test]
fn exit_codes_are_those_of_a_shell() {
    ChaosProcess::start("-- ./no-such-program", None).assert_exit(127, "cannot run");
    let chaos = ChaosProcess::start("-- sh -c", Some("echo running; exec sleep 100"));
    chaos.process.wait_log("running", TIMEOUT);
    chaos.process.signal("TERM");
    chaos.assert_exit(128 + 15, "store: no calls");
}

/// Method: the output fits into the two pipes, so the command ends long before it is read.
#[test]
fn a_slow_reader_receives_all_output_beside_a_report() {
    let (_permit, files) = (Permit::take(1), TempDir::new().unwrap());
    let script = r#""$0" chaos --report page -- sh -c 'seq 20000; touch done; sleep 9 & printf .'\
        | (for _ in $(seq 300); do [ -e done ] || sleep 0.1; done; sleep 3; tail -n 2)"#;
    let output = std::process::Command::new("/bin/sh")
        .args(["-c", script, env!("CARGO_BIN_EXE_fated")])
        .current_dir(&files)
        .output()
        .unwrap();
    assert_eq!(output.stdout, b"20000\n.", "{output:?}");
}

/// Method: the reader waits for the summary, which follows the end of the copy.
#[test]
fn the_timeout_ends_the_wait_for_a_stalled_reader() {
    let (_permit, files) = (Permit::take(1), TempDir::new().unwrap());
    let script = r#""$0" chaos --timeout 3s --report page -- seq 20000 2>log |
        (for _ in $(seq 600); do grep -qs '^store:' log && exit; sleep 0.1; done; exit 1)"#;
    let output = std::process::Command::new("/bin/sh")
        .args(["-c", script, env!("CARGO_BIN_EXE_fated")])
        .current_dir(&files)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn a_temporary_directory_with_a_comma_is_rejected() {
    let directory = TempDir::with_prefix("a,b").unwrap();
    let mut chaos = command(&["chaos", "--", "true"].map(String::from));
    let output = chaos.env("TMPDIR", directory.path()).output().unwrap();
    assert_eq!(output.status.code(), Some(125), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("change TMPDIR"));
}

#[test]
fn a_run_and_its_command_ignore_a_hangup_under_nohup() {
    let _permit = Permit::take(1);
    let output = std::process::Command::new("/bin/sh")
        .args(["-c", "trap '' HUP; exec \"$@\"", "sh"])
        .args([env!("CARGO_BIN_EXE_fated"), "chaos", "--"])
        .args(["/bin/sh", "-c", "kill -HUP $PPID $$"])
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// Method: the child holds a FIFO open for writing, so the reader ends only when the child has.
#[test]
fn a_timeout_kills_the_children_of_the_command() {
    let files = TempDir::new().unwrap();
    let fifo = files.path().join("fifo");
    let made = std::process::Command::new("mkfifo").arg(&fifo).status();
    assert!(made.unwrap().success());
    let script = format!("sleep 600 >{} 2>&1 & wait", fifo.display());
    let reader = std::thread::spawn(move || fs::read(fifo));
    ChaosProcess::start("--timeout 5s -- sh -c", Some(&script)).assert_exit(124, "timeout");
    poll(|| reader.is_finished().then_some(()));
}

#[test]
fn invalid_flags_are_rejected() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = format!("--port {}", taken.local_addr().unwrap().port());
    for (flags, code, text) in [
        ("--faults leader,fire", 2, "unknown fault \"fire\""),
        ("--rate NaN", 2, "from 0.001 to 100"),
        ("--env A=b", 2, "unknown form"),
        ("--user :s3cret", 2, "NAME:PASSWORD"),
        ("--port 5,5", 2, "different ports"),
        ("--schedule none/a --history none/a", 2, "same file"),
        ("--report none/a --history ./none/a", 2, "same file"),
        ("--seeds 2", 2, "<COMMAND>"),
        ("--time 5x -- true", 2, "such as 90s"),
        ("--jobs 2 -- true", 2, "--seeds"),
        (
            "--seeds 2 --jobs 2 --port 5 -- true",
            2,
            "cannot share --port",
        ),
        (
            "--seeds 2 --json no-such-folder/file -- true",
            125,
            "cannot write",
        ),
        ("--schedule no-such-file -- true", 125, "cannot read"),
        ("--report no-such-folder/page", 125, "cannot write"),
        (&taken, 125, "change --port"),
    ] {
        let output = ChaosProcess::start(flags, None).assert_exit(code, text);
        assert!(!output.contains("s3cret"));
    }
}

/// Runs `fatedctl` without a timeout that an overloaded machine could reach.
const CTL: &str = r#"ctl() { "$TOOL" --dial-timeout 60s --command-timeout 60s "$@"; }"#;

/// Goal: the seeds find a retry under a new key, and leave the files that explain and repeat it.
#[test]
fn seeds_find_shrink_and_repeat_a_failure() {
    let files = TempDir::new().unwrap();
    let directory = files.path().display();
    let script = format!(
        r#"{CTL}; for n in 1 2 3 4 5; do ctl put queue/$n job && break; done; printf '<\033>\n'
        [ "$(ctl get --prefix --keys-only queue/ | grep -c .)" = 1 ]"#
    );
    let flags = format!(
        "--seeds 2 --jobs 2 --shrink-runs 2 --faults timeout --output {directory} \
         --json {directory}/all.json --junit {directory}/all.xml -- sh -c"
    );
    let sentence = "fails when the response to the first put on `queue/*` is lost (in 2 of 2 runs)";
    let output = ChaosProcess::start(&flags, Some(&script)).assert_exit(1, sentence);
    for part in [
        "without faults: passed",
        "seed 1: FAILED (unsafe retry)",
        "seed 2: passed",
    ] {
        assert!(output.contains(part), "no {part:?}:\n{output}");
    }
    let read = |name| fs::read_to_string(files.path().join(name)).unwrap();
    let json: serde_json::Value = serde_json::from_str(&read("all.json")).unwrap();
    assert_eq!(json["failures"][0]["seeds"], serde_json::json!([1]));
    assert_eq!(json["runs"][1]["warnings"][0]["kind"], "unsafe_retry");
    let junit = read("all.xml");
    assert!(junit.contains(r#"tests="3" failures="1""#) && junit.contains(r"&lt;\u{1b}&gt;"));
    assert!(read("seed-1.html").contains("<html") && !files.path().join("seed-2.html").exists());
    let flags = format!("--schedule {directory}/seed-1-shrunk.json -- sh -c");
    ChaosProcess::start(&flags, Some(&script)).assert_exit(1, "warning: unsafe retry");
}

#[test]
fn seeds_fail_without_a_call_or_a_fault_and_after_the_timeout() {
    let files = TempDir::new().unwrap();
    for (flags, script, text) in [
        ("", "true", "FAILED (no call)"),
        (
            "--faults none ",
            &format!("{CTL}; ctl put k v"),
            "seed 1: FAILED (no fault)",
        ),
        ("--timeout 10ms ", "sleep 100; true", "FAILED (timeout)"),
    ] {
        let flags = format!(
            "--seeds 1 --output {} {flags}-- sh -c",
            files.path().display()
        );
        ChaosProcess::start(&flags, Some(script)).assert_exit(1, text);
    }
}

/// Goal: the files for CI do not report success if a signal has prevented some seeds.
#[test]
fn interrupted_seeds_have_not_passed() {
    let files = TempDir::new().unwrap();
    let directory = files.path().display();
    let flags = format!(
        "--seeds 2 --faults lost-response --output {directory} --json {directory}/all.json \
         --junit {directory}/all.xml -- sh -c"
    );
    let script = format!(
        "{CTL}; ctl put k v; echo >>{directory}/runs
        [ $(wc -l <{directory}/runs) -lt 3 ] || {{ kill -s TERM $PPID; exec sleep 100; }}"
    );
    ChaosProcess::start(&flags, Some(&script)).assert_exit(128 + 15, "1 of 1 seeds passed");
    let read = |name| fs::read_to_string(files.path().join(name)).unwrap();
    assert!(read("all.json").contains(r#""passed": false"#));
    assert!(read("all.xml").contains(r#"failures="0" errors="1""#));
}

#[test]
fn the_files_for_ci_have_an_error_if_the_command_cannot_start() {
    let files = TempDir::new().unwrap();
    let directory = files.path().display();
    let flags = format!("--seeds 1 --json {directory}/json --junit {directory}/xml -- ./missing");
    ChaosProcess::start(&flags, None).assert_exit(127, "cannot run");
    let read = |name| fs::read_to_string(files.path().join(name)).unwrap();
    assert!(read("json").contains(r#""passed": false"#));
    assert!(read("xml").contains(r#"failures="0" errors="1""#));
}

#[test]
fn a_lost_response_also_hides_an_error() {
    let files = TempDir::new().unwrap();
    let schedule = files.path().join("schedule");
    let fault = r#"{"fault": "lost-response", "at": "lease-revoke", "key": "*", "nth": 1}"#;
    let text = format!(r#"{{"version": 1, "faults": [{fault}]}}"#);
    fs::write(&schedule, text).unwrap();
    let flags = format!("--schedule {} -- sh -c", schedule.display());
    let script = format!("{CTL}; ctl lease revoke 1234");
    let output = ChaosProcess::start(&flags, Some(&script)).assert_exit(1, "1 lost-response");
    assert!(!output.contains("lease not found"), "{output}");
}

#[test]
fn a_warning_fails_the_run_unless_it_is_suppressed() {
    let files = TempDir::new().unwrap();
    let (schedule, rules) = (files.path().join("schedule"), files.path().join("rules"));
    let fault = r#"{"fault": "lost-response", "at": "put", "key": "k", "nth": 1}"#;
    fs::write(
        &schedule,
        format!(r#"{{"version": 1, "faults": [{fault}]}}"#),
    )
    .unwrap();
    let script = format!("{CTL}; ctl put k a; ctl put k b; ctl put k a");
    let flags = format!(
        "--schedule {} --suppressions {} --deny-warnings --warnings medium -- sh -c",
        schedule.display(),
        rules.display()
    );
    for (rule, code, text) in [
        (
            "unsafe retry: other # unrelated",
            1,
            "warning: unsafe retry",
        ),
        (
            "# comment\nunsafe retry: k # the last writer wins",
            0,
            "the last writer wins",
        ),
        ("unsafe retry: k", 125, "line 1: the reason is missing"),
    ] {
        fs::write(&rules, rule).unwrap();
        ChaosProcess::start(&flags, Some(&script)).assert_exit(code, text);
    }
}

/// Goal: the etcd of a test keeps its data across a kill, and another directory has none.
#[test]
fn a_provided_etcd_has_the_data_of_its_directory() {
    let (files, port) = (TempDir::new().unwrap(), free_port());
    let script = format!(
        r#"{CTL}; cd {}; export ETCDCTL_ENDPOINTS=http://127.0.0.1:{port}
        with() {{
            "$1" --data-dir "$2" --listen-client-urls $ETCDCTL_ENDPOINTS \
                --advertise-client-urls $ETCDCTL_ENDPOINTS 2>log & shift 2
            until grep -q 'ready to serve' log; do kill -0 $! || exit 9; sleep 0.05; done
            echo "[$(ctl "$@")]"; kill -9 $!; wait; rm log
        }}
        etcd --version; with etcd a put k v
        echo "$(with "$TEST_ASSET_ETCD" a get k --print-value-only)$(with etcd b get k)""#,
        files.path().display()
    );
    let chaos = ChaosProcess::start("--provide-etcd --faults none -- sh -c", Some(&script));
    let output = chaos.assert_exit(0, "[v][]");
    assert!(output.contains("etcd Version"), "{output}");
    assert_eq!(output.matches(CLEAN_VERDICT).count(), 2, "{output}");
}

#[test]
fn a_provided_cluster_lasts_while_one_of_its_members_has_data() {
    let (files, port) = (TempDir::new().unwrap(), free_port());
    let script = format!(
        r#"{CTL}; cd {}; export ETCDCTL_ENDPOINTS=http://127.0.0.1:{port}
        start() {{
            etcd --name $1 --data-dir $2 --listen-client-urls ${{3-$ETCDCTL_ENDPOINTS}} \
                --initial-cluster a=http://127.0.0.1:1,b=http://127.0.0.1:2 2>log & pids="$pids $!"
            until grep -q 'ready to serve' log; do kill -0 $! || exit 9; sleep 0.05; done; rm log
        }}
        stop() {{ kill -9 $pids; wait; pids=; sleep 0.5; }}
        start b b http://127.0.0.1:0; start a a; ctl put k v; stop; rm -r a
        start a a; emptied=$(ctl get k --print-value-only); stop
        start a new; echo "[$emptied][$(ctl get k)]"
        timeout 30 etcd --name b --data-dir b --listen-client-urls http://127.0.0.1:0 \
            --initial-cluster a=http://127.0.0.1:1,b=http://127.0.0.1:2; stop"#,
        files.path().display()
    );
    let chaos = ChaosProcess::start("--provide-etcd --faults none -- sh -c", Some(&script));
    let output = chaos.assert_exit(0, "[v][]");
    assert!(output.contains("data of another cluster"), "{output}");
}

/// Method: the child's cleanup begins after its parent has ended, and writes a key.
#[test]
fn a_child_reaches_the_members_during_its_cleanup() {
    let script = format!(
        r#"{CTL}; (trap 'sleep 0.3; ctl put k v' TERM; echo running; sleep 100 & wait) & wait"#
    );
    let chaos = ChaosProcess::start("--faults none --timeout 100s -- sh -c", Some(&script));
    chaos.process.wait_log("running", TIMEOUT);
    chaos.process.signal("TERM");
    chaos.assert_exit(128 + 15, CLEAN_VERDICT);
}

/// Method: the child ignores the first signal, and would write its line within the cleanup time.
#[test]
fn a_second_signal_ends_the_cleanup_of_the_children() {
    let script = "(trap '' TERM; echo running; while kill -0 $$; do sleep 0.1; done; \
                  echo orphaned; sleep 4.5; echo outlived) & wait";
    let chaos = ChaosProcess::start("--faults none --timeout 100s -- sh -c", Some(script));
    chaos.process.wait_log("running", TIMEOUT);
    chaos.process.signal("TERM");
    chaos.process.wait_log("orphaned", TIMEOUT);
    // An earlier signal would count as a copy of the first.
    std::thread::sleep(std::time::Duration::from_millis(500));
    chaos.process.signal("TERM");
    let output = chaos.assert_exit(128 + 15, "exit code 143");
    assert!(!output.lines().any(|line| line == "outlived"), "{output}");
}
