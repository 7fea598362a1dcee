//! Tests that a backup of one relay can be restored to another.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use test_support::smtp_server::SmtpServer;

use crate::world::TestEnv;

/// Retries a command until it succeeds. A new queue accepts suppressions only after it has upgraded
/// its storage format.
#[track_caller]
fn run_until_success(env: &TestEnv, arguments: &[&str]) -> String {
    env.run_until(arguments, |_| true).unwrap()
}

#[test]
fn a_backup_says_that_applied_configuration_is_not_included() {
    let sink = SmtpServer::start();
    let env = TestEnv::new(sink.port());
    let (path, files) = (env.dir.path().join("backup.tar.gz"), env.resource_dir());
    let (path, files) = (path.to_str().unwrap(), files.to_str().unwrap());
    let _up = env.start_without_files(&[]).unwrap();
    run_until_success(&env, &["apply", "-f", files]);
    let saved = run_until_success(&env, &["backup", path, "-f", files]);
    for expected in [
        "document(s) written by `apply`",
        "pass the directory that you applied with -f",
    ] {
        assert!(saved.contains(expected), "{saved}");
    }
}

#[test]
fn a_backup_restores_files_keys_and_suppressions_but_no_queue() {
    let sink = SmtpServer::start();
    let (old, new) = (TestEnv::new(sink.port()), TestEnv::new(sink.port()));
    let path = old.dir.path().join("backup.tar.gz");
    let (file, from, to) = (
        path.to_str().unwrap(),
        old.resource_dir(),
        new.resource_dir(),
    );
    let (from_flag, to_flag) = (from.to_str().unwrap(), to.to_str().unwrap());
    old.write_resource_file(
        "sender",
        "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {name: shop}\n\
         spec: {domain: shop.example, outbound: {}}\n",
    );
    run_until_success(
        &old,
        &[
            "account",
            "add",
            "shop",
            "--sender",
            "shop.example",
            "-f",
            from_flag,
        ],
    );
    let up = old.start(&[]).unwrap();
    for tenant in ["default", "shop"] {
        run_until_success(
            &old,
            &["suppress", "add", "bob@example.net", "--tenant", tenant],
        );
    }
    let lists = run_until_success(&old, &["suppress", "export", "-A"]);
    let saved = run_until_success(&old, &["backup", file, "-f", from_flag]);
    assert!(!saved.contains("stored in the queue"), "{saved}");
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    drop(up);

    let restore = ["restore", file, "-f", to_flag];
    new.write_resource_file("domain", "# mine");
    assert_eq!(new.run_postroad(&restore).status.code(), Some(1));
    assert_eq!(fs::read(to.join("domain.yaml")).unwrap(), b"# mine");
    assert!(!new.data_dir().exists());
    fs::remove_dir_all(&to).unwrap();
    assert!(run_until_success(&new, &restore).contains("lists are not restored yet"));
    assert!(!new.data_dir().join("up.json").exists() && !new.data_dir().join("queue-1").exists());
    let import = ["restore", file, "--suppressions"];
    assert_eq!(new.run_postroad(&import).status.code(), Some(3));

    let _up = new.start(&[]).unwrap();
    run_until_success(&new, &import);
    assert_eq!(
        run_until_success(&new, &["suppress", "export", "-A"]),
        lists
    );
    assert_eq!(lists.matches("bob@example.net").count(), 2);
    assert!(run_until_success(&new, &["account", "list", "-f", to_flag]).contains("shop"));
    for name in ["data/seal/1", "data/tls/tls.crt", "resources/domain.yaml"] {
        let read = |env: &TestEnv| fs::read(env.dir.path().join(name)).unwrap();
        assert_eq!(read(&new), read(&old), "{name}");
    }
}
