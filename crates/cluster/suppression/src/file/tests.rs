//! Tests with files as written by providers and spreadsheets.

use super::{DayMonthOrder, ImportOptions, export_csv, parse_suppression_list};
use crate::entry::{SuppressionCause, SuppressionEntry, format_rfc3339};

const SHOP_TENANT_OPTIONS: ImportOptions<'static> = ImportOptions {
    tenant: "shop",
    only_this_tenant: true,
    cause: None,
    date_order: None,
    encoding: None,
};

fn import_entries(
    bytes: &[u8],
    options: ImportOptions<'_>,
) -> Result<Vec<SuppressionEntry>, String> {
    let found = parse_suppression_list(bytes, options).map_err(|error| error.to_string())?;
    found
        .invalid
        .into_iter()
        .next()
        .map_or(Ok(found.entries), Err)
}

#[test]
fn provider_reasons_map_to_causes() {
    use SuppressionCause::{Bounce, Complaint, Manual, Unsubscribe};
    for (name, causes, created) in [
        ("ses", vec![Bounce, Complaint], None),
        ("sendgrid", vec![Bounce, Bounce], Some(1_706_724_000_000)),
        (
            "postmark",
            vec![Bounce, Complaint, Unsubscribe, Manual],
            Some(1_706_724_000_000),
        ),
    ] {
        let path = format!(
            "{}/../../../docs/examples/suppression/{name}.csv",
            env!("CARGO_MANIFEST_DIR")
        );
        let entries = import_entries(&std::fs::read(path).unwrap(), SHOP_TENANT_OPTIONS).unwrap();
        assert_eq!(
            entries.iter().map(|entry| entry.cause).collect::<Vec<_>>(),
            causes,
            "{name}"
        );
        assert_eq!(entries[0].created_ms, created, "{name}");
    }
}

#[test]
fn import_is_independent_of_encoding_and_layout() {
    let plain = "email,created,note\na@x.example,2024-02-01,\"Müller,;\"\"M\"\"\"\nb@x.example,2024-01-31,\n";
    let expected = import_entries(plain.as_bytes(), SHOP_TENANT_OPTIONS).unwrap();
    assert_eq!((expected.len(), &*expected[0].note), (2, "Müller,;\"M\""));
    let separated = |by: &str| {
        plain
            .replace(',', by)
            .replace(&format!("Müller{by}"), "Müller,")
    };
    let texts = [
        separated(";"),
        separated("\t"),
        separated(", "),
        format!("sep=~\n{}", separated("~")),
        format!("\u{feff}{}", plain.replace('\n', ",\r\n")),
        plain.replace('\n', "\r \r"),
        format!("Exported by,ann@shop.example\nEmails\n\n{plain},,\n"),
        format!("```csv\n{plain}```\n"),
        format!("{plain}A@X.example,,again"),
        plain.replace("email", "E-Mail Address "),
        plain
            .replace("2024-02-01", "01/02/2024")
            .replace("2024-01-31", "31/01/2024"),
        plain
            .replace("2024-02-01", "2/1/24")
            .replace("2024-01-31", "1/31/24"),
    ];
    let mut files = texts.map(String::into_bytes).to_vec();
    files.push(plain.chars().map(|c| c as u8).collect());
    files.push(plain.encode_utf16().flat_map(u16::to_be_bytes).collect());
    files.push(
        format!("\u{feff}{plain}")
            .encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect(),
    );
    for file in files {
        assert_eq!(
            import_entries(&file, SHOP_TENANT_OPTIONS).as_ref(),
            Ok(&expected),
            "{}",
            String::from_utf8_lossy(&file)
        );
    }
}

#[test]
fn errors_include_the_line_number() {
    let cases: [(&[u8], &str); 11] = [
        (b"", "the file is empty"),
        (
            b"PK\x03\x04",
            "unsupported file format: the file is a spreadsheet workbook",
        ),
        (b"{\"email\": \"a@x.example\"", "invalid JSON"),
        (
            b"Title\r\nemail\r\na@x.example\r\n\r\nbob\r\n",
            "line 5: invalid email address \"bob\"",
        ),
        (
            b"a@x.example,b@x.example",
            "line 1: expected exactly one valid email address",
        ),
        (
            b"email\na@x.example,b@x.example",
            "line 2: the row has 2 columns",
        ),
        (
            b"email,note\na@x.example,\"open\nb@x.example,\"x\"",
            "line 2: unclosed quote",
        ),
        (
            b"email,cause\na@x.example,tired",
            "line 2: unknown cause \"tired\"",
        ),
        (
            b"email,tenant\na@x.example,bank",
            "line 2: the row is for tenant bank",
        ),
        (
            b"j\xf6rg@x.example",
            "line 1: the address contains non-ASCII characters",
        ),
        (
            b"email,date\na@x,1/31/24\nb@x,31/1/24\nc@x,1/2/24",
            "line 4: ambiguous date \"1/2/24\"",
        ),
    ];
    for (file, expected) in cases {
        let error = import_entries(file, SHOP_TENANT_OPTIONS).unwrap_err();
        assert!(error.starts_with(expected), "{error}");
    }
}

#[test]
fn ignored_column_produces_a_warning() {
    let warnings = |file: &str| {
        parse_suppression_list(file.as_bytes(), SHOP_TENANT_OPTIONS)
            .unwrap()
            .warnings
    };
    let found = warnings("email,Valid until,\na@x.example,2030-01-31,");
    assert_eq!(found.len(), 1, "{found:?}");
    assert!(found[0].contains("[\"Valid until\"]"), "{found:?}");
    assert!(warnings("email,expires\na@x.example,2030-01-31").is_empty());
    assert!(warnings("a@x.example,anything").is_empty());
}

#[test]
fn options_resolve_ambiguity_and_the_longest_entry_wins() {
    let options = ImportOptions {
        cause: Some(SuppressionCause::Complaint),
        date_order: Some(DayMonthOrder::DayFirst),
        encoding: Some("windows-1251"),
        ..SHOP_TENANT_OPTIONS
    };
    let entries = import_entries(
        b"email,until\n\xff@x.example,2/1/30\n\xdf@x.example,1/2/30",
        options,
    )
    .unwrap();
    assert_eq!(entries.len(), 1);
    assert_eq!(
        (&*entries[0].address, entries[0].cause),
        ("я@x.example", SuppressionCause::Complaint)
    );
    assert_eq!(
        format_rfc3339(entries[0].expires_ms.unwrap()),
        "2030-02-01T00:00:00Z"
    );
}

#[test]
fn an_export_has_no_formula_and_imports_again() {
    for note in ["=1+1", "'=1", "'tis", "a;=1", "a;\"@b\", ü", "-1"] {
        let entries = [SuppressionEntry {
            tenant: "shop".into(),
            address: "+49@x.example".into(),
            class: String::new(),
            cause: SuppressionCause::Bounce,
            event: Some("3-12-0".parse().unwrap()),
            actor: "@ann".into(),
            note: note.into(),
            created_ms: Some(1_000),
            expires_ms: Some(2_000),
        }];
        let text = export_csv(&entries).unwrap();
        for cell in text.split([',', ';', '\n']) {
            assert!(
                !cell
                    .trim_start_matches('"')
                    .starts_with(['=', '+', '-', '@']),
                "{text}"
            );
        }
        assert_eq!(
            import_entries(text.as_bytes(), SHOP_TENANT_OPTIONS).unwrap(),
            entries
        );
    }
    assert!(
        import_entries(export_csv(&[]).unwrap().as_bytes(), SHOP_TENANT_OPTIONS)
            .unwrap()
            .is_empty()
    );
}
