//! Shell completions and man pages, generated from the definition of the command line.

use std::path::Path;

use clap::CommandFactory;
use clap_complete::Shell;
use settings::Cli;
use terminal::Failure;

/// Runs `postroad completions`.
pub fn print_completions(shell: Shell) {
    // Generate into a buffer, because the generator panics on a write error such as a closed pipe.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "postroad", &mut script);
    print!("{}", String::from_utf8_lossy(&script));
}

/// Runs `postroad man-pages`.
pub fn write_man_pages(directory: &Path) -> Result<(), Failure> {
    // Unlike the other files that this program writes, man pages are for all users.
    rustix::process::umask(rustix::fs::Mode::WGRP | rustix::fs::Mode::WOTH);
    std::fs::create_dir_all(directory)
        .and_then(|()| clap_mangen::generate_to(Cli::command(), directory))
        .map_err(|error| {
            let directory = directory.display();
            Failure::Failed(format!("cannot write man pages to {directory}: {error}"))
        })
}
