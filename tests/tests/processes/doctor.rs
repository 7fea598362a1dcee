//! Tests the `postroad doctor` command, with Knot as the name server.

use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::process::Command;

use harness::name_server;
use harness::program::program;
use serde_json::Value;

use test_support::knot;

use knot::Knot;

const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const DNS_ZONE_NAMES: [&str; 2] = ["example", "arpa"];
const NS_RECORD_LINE: &str = "@ NS ns1.invalid.\n";
/// The example Ed25519 DKIM private key of RFC 8463 appendix A.2.
const DKIM_PRIVATE_KEY: &str = "MC4CAQAwBQYDK2VwBCIEIJ1hsZ3v/VpguoRK9JLsLMREScVpezJpGXA7rAMcrn9g";
const DKIM_TXT_RECORD: &str = "v=DKIM1; k=ed25519; p=11qYAYKxCrfVS/7TyWQHOg7hcvPapiMlrwIaaPcHURo=";

/// Runs `postroad doctor` and returns its exit code, stdout and stderr.
fn run_doctor(words: &str, files: Option<&Path>) -> (i32, String, String) {
    let mut command = Command::new(program().unwrap());
    command.env_clear().arg("doctor").args(words.split(' '));
    if let Some(files) = files {
        command.arg("-f").arg(files);
    }
    let output = command.output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (
        output.status.code().unwrap(),
        text(output.stdout),
        text(output.stderr),
    )
}

/// Returns each check with its verdict, such as `SPF Pass`.
fn parse_check_verdicts(json: &str) -> Vec<String> {
    let all: Value = serde_json::from_str(json).unwrap();
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let line = |one: &Value| format!("{} {}", text(&one["check"]), text(&one["verdict"]));
    all["checks"].as_array().unwrap().iter().map(line).collect()
}

/// Writes resources for a relay that uses `resolver` and sends for bücher.example. `more` is
/// appended to `outbound`.
fn write_resources(resolver: &str, more: &str) -> tempfile::TempDir {
    let files = tempfile::tempdir().unwrap();
    let text = format!(
        "apiVersion: postroad.dev/v1alpha1\nkind: RelayCluster\nmetadata: {{name: postroad}}\n\
         spec: {{hostname: mail.relay.example, access: {{networks: [10.0.0.0/8]}}, dns: {{resolvers: ['{resolver}']}}}}\n---\n\
         apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: books}}\n\
         spec: {{domain: xn--bcher-kva.example, inbound: {{targets: [{{host: mx.internal}}]}}, outbound: {{networks: [10.0.0.0/8], \
         dkim: {{mode: Imported, keys: [{{selector: s1, secretName: books}}]}}, {more}}}}}\n"
    );
    fs::write(files.path().join("all.yaml"), text).unwrap();
    fs::create_dir_all(files.path().join("secrets/books")).unwrap();
    fs::write(
        files.path().join("secrets/books/private.key"),
        DKIM_PRIVATE_KEY,
    )
    .unwrap();
    files
}

#[test]
fn the_printed_records_set_up_a_new_domain() {
    let Some(port) = knot::free_port_if_installed(&[LOOPBACK]) else {
        return;
    };
    let mut knot = Knot::start(
        LOOPBACK,
        port,
        &DNS_ZONE_NAMES.map(|zone| (zone, NS_RECORD_LINE)),
    );
    let resolver = format!("127.0.0.1:{port}");
    let files = write_resources(
        &resolver,
        "returnPath: {domain: bounces.xn--bcher-kva.example}",
    );
    let words = "BÜCHER.Example. --address 192.0.2.25,[2001:db8::25]";
    let (code, table, error) = run_doctor(words, Some(files.path()));
    assert_eq!(code, 1, "{table}{error}");
    assert!(
        table.starts_with("CHECK ") && error.contains("8 of 9 checks"),
        "{table}{error}"
    );
    let records = table
        .lines()
        .filter_map(|line| line.strip_prefix("  publish:  "));
    let records: Vec<&str> = records.collect();
    for expected in [
        &format!("s1._domainkey.xn--bcher-kva.example. IN TXT \"{DKIM_TXT_RECORD}\""),
        "bounces.xn--bcher-kva.example. IN TXT \"v=spf1 ip4:192.0.2.25 ip6:2001:db8::25 ~all\"",
    ] {
        assert!(records.contains(&expected), "{table}");
    }
    for zone in DNS_ZONE_NAMES {
        let lines = records
            .iter()
            .filter(|line| line.contains(&format!(".{zone}. IN ")));
        let text: String = lines.map(|line| format!("{line}\n")).collect();
        knot.replace_zone(zone, &format!("{NS_RECORD_LINE}{text}"));
    }

    // Without `--address`, the doctor takes the addresses from the relay's host name.
    let (code, json, error) = run_doctor("bücher.example -o json", Some(files.path()));
    let expected = "SPF Pass, DKIM Pass, DMARC Pass, MX Pass, MX Pass, MTA-STS Warn, EHLO Pass, PTR Pass, PTR Pass";
    assert_eq!(
        (code, parse_check_verdicts(&json).join(", ")),
        (0, expected.into()),
        "{json}{error}"
    );

    let flags = "--ehlo Mail.Relay.Example --mx mail.relay.example --selector S1._domainkey,s2";
    let (code, json, _) = run_doctor(
        &format!("bücher.example -o json --resolver {resolver} {flags}"),
        None,
    );
    let expected = "SPF Fail, DKIM Pass, DKIM Fail, DMARC Pass, MX Pass, MTA-STS Warn, EHLO Pass, PTR Pass, PTR Pass";
    assert_eq!(
        (code, parse_check_verdicts(&json).join(", ")),
        (1, expected.into()),
        "{json}"
    );
}

#[test]
fn mail_through_a_smart_host_gets_no_records_for_the_relays_addresses() {
    let files = write_resources(
        &name_server::nxdomain_server_address(),
        "smartHosts: [{host: smtp.provider.example}]",
    );
    let (_, table, error) = run_doctor("bücher.example", Some(files.path()));
    assert!(table.contains("the provider that sends"), "{table}{error}");
    assert!(!table.contains("PTR") && !table.contains("EHLO"), "{table}");
    let (_, _, error) = run_doctor("typo.example", Some(files.path()));
    assert!(
        error.contains("has no RelayDomain for typo.example"),
        "{error}"
    );
}

#[test]
fn dns_failure_and_usage_error_have_distinct_exit_codes() {
    let resolver = format!("--resolver {}", name_server::servfail_server_address());
    let inputs = "--address 192.0.2.25 --ehlo mail.shop.example --selector s1";
    let (code, json, error) =
        run_doctor(&format!("shop.example {inputs} {resolver} -o json"), None);
    assert_eq!(code, 3, "{json}{error}");
    assert_eq!(
        parse_check_verdicts(&json)
            .iter()
            .filter(|one| one.ends_with(" Unknown"))
            .count(),
        7,
        "{json}"
    );
    for wrong in [
        "ann@shop.example",
        "shop.example --address 192.0.2.0/24",
        "shop.example --ehlo https://mail.shop.example",
        "shop.example --selector s=1",
    ] {
        let (code, table, error) = run_doctor(&format!("{wrong} {resolver}"), None);
        assert!(
            code == 2 && table.is_empty() && error.contains("expected"),
            "{wrong}: {error}"
        );
    }
}

/// Tests `postroad doctor --message`. The message is unsigned, so the test needs no name server.
#[test]
fn a_message_is_checked_and_only_failures_change_the_exit_code() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("order.eml");
    let words = format!("--message {}", path.display());
    let (code, _, error) = run_doctor(&words, None);
    assert!(code == 1 && error.contains("cannot read"), "{error}");
    assert_eq!(run_doctor(&format!("shop.example {words}"), None).0, 2);

    fs::write(&path, "From: news@shop.example\n\nHello\n").unwrap();
    let (code, table, error) = run_doctor(&words, None);
    assert_eq!(code, 0, "{error}");
    assert!(
        table.contains("\nDate: Set the Date header to the time"),
        "{table}"
    );

    fs::write(&path, "Subject: Your order\n\nHello\n").unwrap();
    let (code, json, error) = run_doctor(&format!("{words} -o json"), None);
    assert_eq!(code, 1, "{error}");
    for expected in ["From Fail", "Date Warn", "Unsubscribe Note", "Syntax Pass"] {
        assert!(
            parse_check_verdicts(&json)
                .iter()
                .any(|one| one == expected),
            "{json}"
        );
    }
}
