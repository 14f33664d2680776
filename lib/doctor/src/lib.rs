//! Turns the reports of members into findings.
