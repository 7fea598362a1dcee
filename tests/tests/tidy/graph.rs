//! The allowed dependencies between packages.

/// A package, its allowed workspace dependencies, and its allowed external crates.
type Rule = (
    &'static str,
    &'static [&'static str],
    Option<&'static [&'static str]>,
);

/// Each package's allowed workspace dependencies (see the code map in `ARCHITECTURE.md`) and, for
/// pure cores, external crates. `None` allows any crate, for drivers that own sockets, tasks and
/// clocks.
pub const GRAPH: &[Rule] = &[
    ("keys", &[], Some(KEYS_LIBRARIES)),
    ("mail", &[], Some(CORE_LIBRARIES)),
    ("events", &["mail"], Some(&["jiff", "serde", "serde_json"])),
    ("mime", &["mail"], Some(MIME_LIBRARIES)),
    ("sasl", &[], Some(SASL_LIBRARIES)),
    ("token", &[], Some(TOKEN_LIBRARIES)),
    ("smtp", &["mail", "sasl", "events"], Some(CORE_LIBRARIES)),
    ("queue", &["mail", "events"], Some(CORE_LIBRARIES)),
    (
        "resource",
        &["events", "keys", "mail", "sasl", "token"],
        Some(RESOURCE_LIBRARIES),
    ),
    (
        "policy",
        &["mail", "resource", "sasl", "token"],
        Some(DECIDING_LIBRARIES),
    ),
    ("key-lifecycle", &["resource"], Some(&["jiff"])),
    ("authority", &["keys", "proto"], None),
    ("dns", &["mail"], None),
    ("verify", &["dns", "mail"], None),
    ("checks", &["dns", "mail", "mime", "verify"], None),
    ("milter", &["mail"], None),
    ("tls-client", &["keys"], None),
    ("tls-policy", &["keys"], Some(TLS_POLICY_LIBRARIES)),
    ("proto", &["keys", "mail", "events"], None),
    ("gateway", &["proto"], None),
    (
        "edge",
        &[
            "keys",
            "mail",
            "policy",
            "sasl",
            "smtp",
            "token",
            "resource",
            "dns",
            "proto",
            "verify",
            "milter",
            "tls-client",
        ],
        None,
    ),
    ("history", &["events", "mail"], None),
    ("history-service", &["events", "history", "proto"], None),
    ("wal", &["mail", "queue"], None),
    (
        "replica",
        &["events", "mail", "proto", "queue", "resource", "wal"],
        None,
    ),
    (
        "leader",
        &["mail", "proto", "queue", "replica", "resource", "wal"],
        Some(DECIDING_LIBRARIES),
    ),
    (
        "queue-node",
        &[
            "leader",
            "mail",
            "pacing",
            "proto",
            "queue",
            "replica",
            "resource",
            "wal",
            "events",
            "history-service",
        ],
        None,
    ),
    (
        "suppression",
        &["events", "mail", "proto", "resource", "smtp"],
        None,
    ),
    (
        "webhook",
        &["delivery", "dns", "events", "keys", "proto", "resource"],
        None,
    ),
    ("lease", &["mail", "proto"], Some(DECIDING_LIBRARIES)),
    ("pacing", &["proto"], Some(&[])),
    ("web", &["mail"], None),
    ("inbox", &["checks", "web"], None),
    (
        "feedback",
        &["events", "mail", "proto", "resource", "smtp", "suppression"],
        None,
    ),
    (
        "delivery",
        &[
            "feedback",
            "keys",
            "lease",
            "mail",
            "mime",
            "pacing",
            "sasl",
            "smtp",
            "resource",
            "dns",
            "proto",
            "events",
            "suppression",
            "tls-client",
            "tls-policy",
        ],
        None,
    ),
    (
        "doctor",
        &["delivery", "dns", "resource", "tls-policy", "verify"],
        None,
    ),
    (
        "postroad",
        &[
            "keys",
            "mail",
            "sasl",
            "smtp",
            "queue",
            "resource",
            "dns",
            "proto",
            "edge",
            "replica",
            "wal",
            "queue-node",
            "delivery",
            "events",
            "suppression",
            "webhook",
            "checks",
            "doctor",
            "web",
            "inbox",
        ],
        None,
    ),
    (
        "operator",
        &[
            "authority",
            "key-lifecycle",
            "keys",
            "mail",
            "sasl",
            "resource",
            "proto",
            "dns",
            "gateway",
        ],
        None,
    ),
];

/// Packages that are not shipped, and may depend on anything that they test.
pub const TEST_PACKAGES: &[&str] = &[
    "tests",
    "harness",
    "sim",
    "gen",
    "release",
    "runner",
    "public-suites",
    "fake-queue",
    "free-port",
    "floor",
    "fuzz-checks",
];

/// External crates allowed in pure cores. None has its own tasks, sockets, clock or random source.
const CORE_LIBRARIES: &[&str] = &[
    "bytes",
    "idna",
    "jiff",
    "memchr",
    "thiserror",
    "ulid",
    "xxhash-rust",
    "crc32c",
    "sha2",
];
/// The nodes' decision-making cores may also record metrics and logs.
const DECIDING_LIBRARIES: &[&str] = &["bytes", "metrics", "rand", "tracing"];
/// `keys` decodes keys and reads files.
const KEYS_LIBRARIES: &[&str] = &["base64", "thiserror", "x509-parser"];
/// `sasl` hashes passwords, which is a pure computation.
const SASL_LIBRARIES: &[&str] = &["aws-lc-rs", "base64", "stringprep", "thiserror", "zeroize"];
/// `token` verifies signatures, which is a pure computation.
const TOKEN_LIBRARIES: &[&str] = &["aws-lc-rs", "base64", "serde", "serde_json", "thiserror"];
/// `tls-policy` matches certificates, which is a pure computation.
const TLS_POLICY_LIBRARIES: &[&str] = &[
    "aws-lc-rs",
    "rustls-pki-types",
    "rustls-webpki",
    "thiserror",
];
/// `mime` converts between character sets.
const MIME_LIBRARIES: &[&str] = &["base64", "encoding_rs", "memchr"];
/// `resource` also parses YAML, encrypts keys (a pure computation) and generates Kubernetes CRDs.
const RESOURCE_LIBRARIES: &[&str] = &[
    "aws-lc-rs",
    "bytes",
    "idna",
    "ipnet",
    "k8s-openapi",
    "kube",
    "memchr",
    "prost",
    "schemars",
    "serde",
    "serde-saphyr",
    "serde_json",
    "thiserror",
];
