//! Lists the documents that `apply --prune` removes and asks for confirmation.

use std::io::{BufRead, IsTerminal};

use proto::v1::ConfigDocument;
use terminal::Failure;
use terminal::table::sanitize_for_terminal;

/// Maximum documents listed before the prompt.
const LISTED_DOCUMENTS_MAX: usize = 20;

/// Prints the keys of the documents to remove, and prompts on a terminal. A script proceeds unless
/// no RelayDomain would remain, because an empty directory is usually an accident.
///
/// # Errors
/// Exit code 1 if the user declines, 2 if confirmation is needed but there is no terminal and no
/// `--yes`.
pub fn confirm_removal(
    removed: &[String],
    declared: &[ConfigDocument],
    yes: bool,
) -> Result<(), Failure> {
    if removed.is_empty() {
        return Ok(());
    }
    for key in removed.iter().take(LISTED_DOCUMENTS_MAX) {
        eprintln!("will remove {}", sanitize_for_terminal(key));
    }
    if removed.len() > LISTED_DOCUMENTS_MAX {
        eprintln!("will remove {} more", removed.len() - LISTED_DOCUMENTS_MAX);
    }
    if yes {
        return Ok(());
    }
    let none_remains = leaves_no_domain(removed, declared);
    if none_remains {
        eprintln!("no RelayDomain would remain, so mail would be rejected");
    }
    if !std::io::stdin().is_terminal() {
        return if none_remains {
            Err(Failure::usage(
                "nothing was changed: confirmation is required, but standard input is not a \
                 terminal; pass --yes to confirm",
            ))
        } else {
            Ok(())
        };
    }
    eprint!("remove {} resource(s)? [y/N] ", removed.len());
    let mut answer = String::new();
    let read = std::io::stdin().lock().read_line(&mut answer);
    read.map_err(Failure::failed)?;
    match answer.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Failure::Failed("nothing was changed".into())),
    }
}

/// Returns whether the change removes the last RelayDomain.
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
