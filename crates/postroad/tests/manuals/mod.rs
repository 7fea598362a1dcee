//! `--version`, shell completions and man pages.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use harness::child::run;
use harness::needs::has_programs;

use crate::world::TestEnv;

fn run_for_stdout(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn the_version_names_the_commit() {
    let text = run_for_stdout(&mut TestEnv::new(0).postroad_command(&["--version"]));
    let version = concat!("postroad ", env!("CARGO_PKG_VERSION"), " (");
    let commit = text.strip_prefix(version).unwrap().strip_suffix(")\n");
    let is_checkout = run(Command::new("git").args(["rev-parse", "HEAD"])).is_ok();
    if !is_checkout {
        return test_support::skip("needs git, and a checkout that this user may use");
    }
    // Check only that the hash names a commit, because HEAD may have moved since the build.
    let kind = run_for_stdout(Command::new("git").args(["cat-file", "-t", commit.unwrap()]));
    assert_eq!(kind, "commit\n");
}

#[test]
fn bash_completes_a_subcommand() {
    if !has_programs(&["bash"]) {
        return;
    }
    let env = TestEnv::new(0);
    let script = env.dir.path().join("completions");
    let text = run_for_stdout(&mut env.postroad_command(&["completions", "bash"]));
    fs::write(&script, text).unwrap();
    let complete = r#"source "$0"
        COMP_WORDS=(postroad queue summ) COMP_CWORD=2
        _postroad postroad summ queue
        echo "${COMPREPLY[@]}""#;
    let words = run_for_stdout(Command::new("bash").args(["-c", complete]).arg(script));
    assert_eq!(words, "summary\n");
}

#[test]
fn subcommands_have_man_pages_that_all_users_can_read() {
    let env = TestEnv::new(0);
    let directory = env.dir.path().join("man/man1");
    run_for_stdout(env.postroad_command(&["man-pages"]).arg(&directory));
    let page = directory.join("postroad-queue-list.1");
    let text = fs::read_to_string(&page).unwrap();
    assert!(text.contains(r"\-\-state") && text.contains("POSTROAD_DATA"));
    let mode = fs::metadata(page).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o644);
}
