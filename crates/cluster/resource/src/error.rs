//! Errors in declared resources, with their locations and suggested fixes.

use std::fmt;

/// One error or warning, with its location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigDiagnostic {
    /// Name of the file as it was given.
    pub file: String,
    /// Number of the YAML document in that file, from 1.
    pub document: usize,
    /// Line of the file, from 1; 0: not known.
    pub line: u64,
    /// `Kind namespace/name`, if parsing got that far.
    pub resource: Option<String>,
    /// The field, as `spec.inbound.targets[0].host`; empty: the document as a whole.
    pub field: String,
    /// The error and how to fix it.
    pub text: String,
}

impl fmt::Display for ConfigDiagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            0 => write!(f, "{}, document {}", self.file, self.document)?,
            line => write!(f, "{}, line {line}", self.file)?,
        }
        if let Some(resource) = &self.resource {
            write!(f, " ({resource})")?;
        }
        if !self.field.is_empty() {
            write!(f, ": {}", self.field)?;
        }
        write!(f, ": {}", self.text)
    }
}

/// All errors found in a set of resources, displayed one per line.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct InvalidResourcesError {
    /// The errors. Never empty.
    pub problems: Vec<ConfigDiagnostic>,
}

impl fmt::Display for InvalidResourcesError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (n, problem) in self.problems.iter().enumerate() {
            if n > 0 {
                f.write_str("\n")?;
            }
            write!(f, "{problem}")?;
        }
        Ok(())
    }
}
