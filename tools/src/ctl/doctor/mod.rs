//! `etcdctl doctor`: gathers the reports of all members, has `trilith_doctor` judge them, and prints the findings.

mod endpoint;
mod gather;
mod invocation;
mod key_hash;
mod write_probe;

use std::time::Duration;

use trilith_doctor::{CRITICAL, WAY_BACK};
use trilith_gocompat::format_duration;
use trilith_proto::trilithpb::{Diagnosis, Finding, MemberSummary};

use super::Session;
use super::inspect::output::{Output, size};
use crate::exit::Failure;
use crate::terminal::print_out;

/// etcd's tools have a meaning for each lower code.
const WARNING_CODE: u8 = 7;
const CRITICAL_CODE: u8 = 8;

pub(super) async fn doctor(session: &Session) -> Result<(), Failure> {
    let [] = session.exactly("doctor takes no arguments")?;
    let output = Output::of(&session.printer)?;
    let reports = gather::reports(&session.config).await?;
    let diagnosis = trilith_doctor::judge(&reports, &invocation::of(&session.flags));
    match output {
        Output::Json => Output::print_json(&Output::json("trilithpb.Diagnosis", &diagnosis))?,
        _ => print_out(text(output, &diagnosis).as_bytes())?,
    }

    match diagnosis.findings.first() {
        None => Ok(()),
        Some(worst) if worst.severity == CRITICAL => Err(Failure::silent(CRITICAL_CODE)),
        Some(_) => Err(Failure::silent(WARNING_CODE)),
    }
}

fn text(output: Output, Diagnosis { findings, notes, members, .. }: &Diagnosis) -> String {
    let rows: Vec<_> = members.iter().map(row).collect();
    let titles = ["MEMBER", "ROLE", "BEHIND", "SIZE", "UPTIME", "RELEASE"];
    let table = (!rows.is_empty()).then(|| output.table(&titles, &rows));

    let critical = findings.iter().filter(|finding| finding.severity == CRITICAL).count();
    let verdict = match findings.len() {
        0 => "No findings.\n".to_owned(),
        all => format!("Findings: {all}, of which {critical} critical.\n"),
    };
    // The way back says nothing about this cluster's health. JSON and the console have it.
    let notes = notes.iter().filter(|note| note.check != WAY_BACK);
    let paragraphs = findings.iter().chain(notes).map(paragraph);
    Vec::from_iter(table.into_iter().chain(paragraphs).chain([verdict])).join("\n")
}

fn row(member: &MemberSummary) -> Vec<String> {
    vec![
        member.name.clone(),
        member.role.clone(),
        member.entries_behind.map(|entries| entries.to_string()).unwrap_or_default(),
        member.db_bytes.map(size).unwrap_or_default(),
        member.uptime_seconds.map(Duration::from_secs).map(format_duration).unwrap_or_default(),
        if member.answers { member.release.clone() } else { "(no answer)".to_owned() },
    ]
}

fn paragraph(finding: &Finding) -> String {
    let mut text = format!("{}: {} [{}]\n", finding.severity.to_uppercase(), finding.summary, finding.check);
    text.extend(finding.evidence.iter().map(|line| format!("  - {line}\n")));
    text.extend(finding.fix.iter().map(|line| format!("    {line}\n")));
    text
}
