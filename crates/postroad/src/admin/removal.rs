//! What `apply --prune` takes away is shown, and a person is asked.

use std::io::{BufRead, IsTerminal};

use proto::v1::ConfigDocument;

use super::table::plain;
use crate::failure::Failure;

/// Documents that are shown before a person is asked.
const SHOWN_MAX: usize = 20;

/// Shows the keys of documents that go. A person at a terminal is asked; a script goes on, unless no RelayDomain would remain: an empty
/// directory is more often an accident than a wish.
///
/// # Errors
/// Code 1 when the person says no, 2 when nobody can be asked and `--yes` is missing.
pub fn confirm(removed: &[String], declared: &[ConfigDocument], yes: bool) -> Result<(), Failure> {
    if removed.is_empty() {
        return Ok(());
    }
    for key in removed.iter().take(SHOWN_MAX) {
        eprintln!("removes {}", plain(key));
    }
    if removed.len() > SHOWN_MAX {
        eprintln!("removes {} more", removed.len() - SHOWN_MAX);
    }
    if yes {
        return Ok(());
    }
    let none_remains = leaves_no_domain(removed, declared);
    if none_remains {
        eprintln!("no RelayDomain would remain: mail would be refused");
    }
    if !std::io::stdin().is_terminal() {
        return match none_remains {
            true => Err(Failure::usage(
                "nothing was changed: nobody can be asked here whether that is meant, so say --yes",
            )),
            false => Ok(()),
        };
    }
    eprint!("remove {} document(s)? [y/N] ", removed.len());
    let mut answer = String::new();
    let read = std::io::stdin().lock().read_line(&mut answer);
    read.map_err(Failure::failed)?;
    match answer.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Failure::Failed("nothing was changed".into())),
    }
}

/// There were RelayDomains, and none is declared any more.
fn leaves_no_domain(removed: &[String], declared: &[ConfigDocument]) -> bool {
    let is_domain = |key: &str| key.starts_with("RelayDomain/");
    removed.iter().any(|key| is_domain(key)) && !declared.iter().any(|one| is_domain(&one.key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_removing_last_domain_needs_confirmation() {
        let needs_confirmation = |stay: &[&str], removed: &[&str]| {
            let document = |key: &&str| ConfigDocument {
                key: (*key).into(),
                ..ConfigDocument::default()
            };
            let stay: Vec<ConfigDocument> = stay.iter().map(document).collect();
            let removed: Vec<String> = removed.iter().map(|key| (*key).into()).collect();
            leaves_no_domain(&removed, &stay)
        };
        let (cluster, one, two) = ("RelayCluster/a/c", "RelayDomain/a/one", "RelayDomain/a/two");
        assert!(needs_confirmation(&[], &[one]));
        assert!(needs_confirmation(&[cluster], &[one, two]));
        assert!(!needs_confirmation(&[one], &[two]));
        assert!(!needs_confirmation(&[], &[cluster]));
        assert!(!needs_confirmation(&[], &[]));
    }
}
