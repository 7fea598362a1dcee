//! Tests that the data directory is private, that output never contains keys, and that namespaces
//! keep their Secrets.

use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use test_support::smtp_server::SmtpServer;

use crate::world::TestEnv;

/// The base64 body of a PEM private key that was generated for these tests.
const PRIVATE_KEY_BASE64: &str = "MC4CAQAwBQYDK2VwBCIEIJ1hsZ3v/VpguoRK9JLsLMREScVpezJpGXA7rAMcrn9g";
/// Number of consecutive characters of the private key that must appear in output to count as a
/// leak rather than a coincidence.
const MIN_LEAKED_KEY_CHARS: usize = 8;

/// Returns `dir` and all files and directories below it.
fn list_paths_recursively(dir: &Path) -> Vec<PathBuf> {
    let mut found = vec![dir.to_owned()];
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        match entry.path() {
            path if path.is_dir() => found.extend(list_paths_recursively(&path)),
            path => found.push(path),
        }
    }
    found
}

/// Returns the paths that grant any permission to group or others.
fn non_private_paths(dir: &Path) -> Vec<PathBuf> {
    let is_open =
        |path: &PathBuf| std::fs::metadata(path).is_ok_and(|found| found.mode() & 0o077 != 0);
    list_paths_recursively(dir)
        .into_iter()
        .filter(is_open)
        .collect()
}

#[test]
fn data_directory_is_private_regardless_of_umask() {
    // Clear the umask. The programs that this test starts inherit it.
    rustix::process::umask(rustix::fs::Mode::empty());
    let sink = SmtpServer::start();
    let env = TestEnv::new(sink.port());
    let up = env.start(&[]).unwrap();
    env.send_message(b"Subject: x\n\nbody\n");
    sink.next_message();
    assert!(list_paths_recursively(&env.data_dir()).len() > 20);
    assert_eq!(non_private_paths(&env.data_dir()), [] as [PathBuf; 0]);
    up.stop().unwrap();

    // Make everything world-readable, as an earlier version left it, and check that a restart makes
    // it private again.
    for path in list_paths_recursively(&env.data_dir()) {
        let mode = if path.is_dir() { 0o755 } else { 0o644 };
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
    }
    let up = env.start(&[]).unwrap();
    assert_eq!(non_private_paths(&env.data_dir()), [] as [PathBuf; 0]);
    up.stop().unwrap();

    let out = env.dir.path().join("pki");
    let made = env.run_postroad(&[
        "pki",
        "init",
        "--cluster",
        "mail",
        "--out",
        out.to_str().unwrap(),
    ]);
    assert!(made.status.success(), "{made:?}");
    assert_eq!(
        (list_paths_recursively(&out).len(), non_private_paths(&out)),
        (3, vec![])
    );
}

#[test]
fn key_errors_name_the_file_and_never_leak_the_key() {
    let env = TestEnv::new(SmtpServer::start().detach());
    let _up = env.start(&[]).unwrap();
    let dir = env.dir.path().join("keys");
    std::fs::create_dir_all(dir.join("secrets/s")).unwrap();
    let declare = |keys: &str| {
        let domain = format!(
            "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: shop}}\nspec:\n  domain: shop.example\n  outbound:\n    \
             networks: [127.0.0.0/8]\n    dkim: {{mode: Imported, keys: {keys}}}\n"
        );
        std::fs::write(dir.join("shop.yaml"), domain).unwrap();
    };
    let file = dir.join("secrets/s/private.key");
    let output = || {
        ["apply", "check"].map(|command| {
            let out = env.run_postroad(&[command, "-f", dir.to_str().unwrap()]);
            assert_no_key_leak(command, &[out.stdout, out.stderr].concat())
        })
    };
    declare("[{selector: s1, secretName: s}]");
    let pem =
        format!("-----BEGIN PRIVATE KEY-----\n{PRIVATE_KEY_BASE64}\n-----END PRIVATE KEY-----\n");
    for (text, fault) in [
        (pem.clone(), None),
        (pem.replace('\n', ""), None),
        (pem.replace('\n', "\\n"), None),
        (
            pem.replace("MC4C", "MC4*"),
            Some("contains corrupt PEM data"),
        ),
        (pem.replace("AMcrn9g", ""), Some("is truncated")),
        (
            pem.replace("MC4CAQAwBQYDK2Vw", "MC4CAQAwBQYDK2Vu"),
            Some("DKIM does not support"),
        ),
        (String::new(), Some("is empty")),
    ] {
        std::fs::write(&file, text).unwrap();
        let [apply, _] = output();
        match fault {
            None => assert!(!apply.contains("private.key"), "{apply}"),
            Some(fault) => assert!(
                apply.contains(&format!("{} ", file.display())) && apply.contains(fault),
                "{apply}"
            ),
        }
    }
    // Paste the private key in place of a secret name, a list, a selector and a field name. No
    // error message may quote it.
    for keys in [
        format!("[{{selector: s1, secretName: {PRIVATE_KEY_BASE64}}}]"),
        format!("{pem:?}"),
        format!("[{{selector: {PRIVATE_KEY_BASE64}, secretName: s}}]"),
        format!("[{{{PRIVATE_KEY_BASE64}: s}}]"),
    ] {
        declare(&keys);
        output();
    }
    // Pass the private key as a command-line argument. No error message may quote it.
    for arguments in [
        &["apply", "-f", PRIVATE_KEY_BASE64][..],
        &["apply", "-f", &pem],
        &["apply", PRIVATE_KEY_BASE64],
        &["up", "--replicas", PRIVATE_KEY_BASE64],
        &["up", "--resolver", &pem],
        &["up", "--tls", PRIVATE_KEY_BASE64],
        &["queue", "show", PRIVATE_KEY_BASE64],
    ] {
        let out = env.run_postroad(arguments);
        assert!(!out.status.success(), "{arguments:?}");
        assert_no_key_leak(arguments[0], &[out.stdout, out.stderr].concat());
    }
}

/// Asserts that a command's output contains no part of the key, and returns the output.
fn assert_no_key_leak(command: &str, output: &[u8]) -> String {
    let output = String::from_utf8_lossy(output).into_owned();
    for run in PRIVATE_KEY_BASE64.as_bytes().windows(MIN_LEAKED_KEY_CHARS) {
        let run = std::str::from_utf8(run).unwrap();
        assert!(!output.contains(run), "{command} says {run} in {output}");
    }
    output
}

/// Gives a namespace an account with the Secret `login`.
fn add_account_with_shared_secret(env: &TestEnv, tenant: &str) {
    let head =
        format!("apiVersion: postroad.dev/v1alpha1\nmetadata: {{name: app, namespace: {tenant}}}");
    let text = format!(
        "{head}\nkind: RelayDomain\nspec: {{domain: {tenant}.example, outbound: {{}}}}\n---\n\
         {head}\nkind: SubmissionAccount\nspec: {{senders: [{tenant}.example], secretName: login}}\n"
    );
    env.write_file("secrets/login/password", "pencil").unwrap();
    env.write_resource_file(tenant, &text);
}

#[test]
fn neither_a_restart_nor_apply_lets_a_further_namespace_share_a_secret() {
    let env = TestEnv::new(1);
    let (warning, refusal) = (
        "namespaces a, b share secrets/login",
        "not belong to namespace c",
    );
    add_account_with_shared_secret(&env, "a");
    add_account_with_shared_secret(&env, "b");
    let dir = env.resource_dir();
    let apply = || {
        let output = env.run_postroad(&["apply", "-f", dir.to_str().unwrap()]);
        (
            output.status.success(),
            String::from_utf8(output.stderr).unwrap(),
        )
    };
    let up = env.start(&[]).unwrap();
    // This waits until the queue can store records.
    env.run_until(&["suppress", "add", "x@example.com"], |_| true)
        .unwrap();
    let (is_applied, stderr) = apply();
    assert!(is_applied && stderr.contains(warning), "{stderr}");
    up.stop().unwrap();
    assert!(env.read_log().contains(warning));

    add_account_with_shared_secret(&env, "c");
    let up = env.start(&[]).unwrap();
    let (is_applied, stderr) = apply();
    assert!(!is_applied && stderr.contains(refusal), "{stderr}");
    up.stop().unwrap();
    assert!(env.read_log().contains(refusal));
}
