//! Replays the seeds of the fuzz targets, including every input that once made one fail.

use std::fs;
use std::path::Path;

use fuzz_checks::TARGETS;

#[test]
fn every_seed_passes_and_every_parser_accepts_one() {
    let seeds = Path::new(env!("CARGO_MANIFEST_DIR")).join("seeds");
    assert_eq!(fs::read_dir(&seeds).unwrap().count(), TARGETS.len());
    for (target, check) in TARGETS {
        let mut accepted = 0;
        for seed in fs::read_dir(seeds.join(target)).unwrap() {
            let path = seed.unwrap().path();
            println!("{}", path.display());
            accepted += usize::from(check(&fs::read(path).unwrap()));
        }
        assert!(accepted > 0, "{target} rejects all of its seeds");
    }
}

#[test]
fn every_check_has_a_fuzz_target() {
    let manifest = include_str!("../targets/Cargo.toml");
    for (target, _) in TARGETS {
        assert!(
            manifest.contains(&format!("path = \"{target}.rs\"")),
            "{target}"
        );
    }
}
