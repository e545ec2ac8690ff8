//! Tests of the audit log.

use super::*;

fn asked(path: &str) -> Asked {
    Asked { who: "user ann".to_owned(), method: "POST".to_owned(), path: path.to_owned(), status: 200, ..Asked::default() }
}

#[test]
fn chain_survives_restarts_and_partial_lines() {
    let place = tempfile::tempdir().unwrap();
    for start in 0..3 {
        let audit = Audit::open(place.path()).unwrap();
        for _ in 0..5 {
            audit.write(asked("/v1/forks")).unwrap();
        }
        assert_eq!(verify(place.path()).unwrap().last, (start + 1) * 5);
        let mut file = OpenOptions::new().append(true).open(place.path().join(FILE)).unwrap();
        file.write_all(b"{\"seq\":99,\"half").unwrap();
    }
    let audit = Audit::open(place.path()).unwrap();
    let (lines, head) = audit.lines(13, 10).unwrap();
    assert_eq!(lines.iter().map(|line| line.seq).collect::<Vec<_>>(), [14, 15]);
    assert_eq!(Checked { first: 1, last: head.seq, hash: head.hash }, verify(place.path()).unwrap());
    assert_eq!(lines[1].asked, asked("/v1/forks"));
}

/// A file system may have stored the file's length but not all of its blocks.
#[test]
fn zeros_at_the_end_after_a_power_loss_are_removed() {
    let zeros = vec![0; 40_000];
    for (lines, end) in [(2, &b""[..]), (2, b"half a line\"}\n"), (2, b"half\"}\n{\"seq"), (0, b"")] {
        let place = tempfile::tempdir().unwrap();
        let audit = Audit::open(place.path()).unwrap();
        (0..lines).for_each(|_| audit.write(asked("/v1/forks")).unwrap());
        audit.lock().file.write_all(&[&b"{\"seq\":3,"[..], &zeros, end].concat()).unwrap();
        Audit::open(place.path()).unwrap().write(asked("/v1/forks")).unwrap();
        assert_eq!(verify(place.path()).unwrap().last, lines + 1);
    }
}

#[test]
fn tampering_is_detected() {
    let place = tempfile::tempdir().unwrap();
    let path = place.path().join(FILE);
    let audit = Audit::open(place.path()).unwrap();
    (0..20).for_each(|number| audit.write(asked(&format!("/v1/machines/{number}"))).unwrap());
    let whole = std::fs::read_to_string(&path).unwrap();
    let lines: Vec<&str> = whole.lines().collect();
    let seed = fastrand::u64(..);
    let mut rng = fastrand::Rng::with_seed(seed);
    for _ in 0..200 {
        let at = rng.usize(0..lines.len());
        let mut changed: Vec<String> = lines.iter().map(|line| (*line).to_owned()).collect();
        match rng.u8(0..4) {
            // Never remove the last line here: truncation can only be detected with a digest recorded elsewhere.
            0 if at + 1 < lines.len() => drop(changed.remove(at)),
            1 => changed.insert(at, lines[at].to_owned()),
            2 if at + 1 < lines.len() => changed.swap(at, at + 1),
            _ => {
                let mut bytes = changed[at].clone().into_bytes();
                let place = rng.usize(0..bytes.len());
                bytes[place] = if bytes[place] == b'x' { b'y' } else { b'x' };
                changed[at] = String::from_utf8(bytes).unwrap();
            }
        }
        std::fs::write(&path, changed.join("\n") + "\n").unwrap();
        // Removing the first line is not an error, since it looks like a rotated file that was moved away. It shows up in
        // `Checked::first` instead.
        if changed.len() < lines.len() && at == 0 {
            assert_eq!(verify(place.path()).unwrap().first, 2);
            continue;
        }
        assert!(matches!(verify(place.path()), Err(AuditError::Damaged { .. })), "seed {seed}: {changed:?}");
    }
    std::fs::write(&path, &whole).unwrap();
    assert_eq!(verify(place.path()).unwrap().last, 20);
    // Appending to a corrupt log must be refused, because later lines would hide the corruption.
    std::fs::write(&path, format!("{whole}nonsense\n")).unwrap();
    assert!(matches!(Audit::open(place.path()), Err(AuditError::Damaged { .. })));
}

/// Even a rejected request puts client-controlled text into the log, so oversized text must not make the line unreadable.
#[test]
fn oversized_request_leaves_a_readable_line() {
    let place = tempfile::tempdir().unwrap();
    let audit = Audit::open(place.path()).unwrap();
    let long = "\u{1}\"\\\u{10FFFF}".repeat(5000);
    let asked = Asked { method: long.clone(), path: long.clone(), about: Some(long), ..asked("/") };
    (0..3).for_each(|_| audit.write(asked.clone()).unwrap());
    Audit::open(place.path()).unwrap().write(asked).unwrap();
    assert_eq!(verify(place.path()).unwrap().last, 4);
}

#[test]
fn failed_writes_leave_a_gap_marker() {
    let place = tempfile::tempdir().unwrap();
    let audit = Audit::open(place.path()).unwrap();
    audit.write(asked("/v1/forks")).unwrap();
    // Writes to this file fail, as on a full disk.
    let (path, file) = (place.path().join(FILE), File::open("/dev/null").unwrap());
    let kept = std::mem::replace(&mut audit.lock().file, file);
    assert!(audit.write(asked("/v1/forks")).is_err() && audit.check().is_err());
    audit.lock().file = kept;
    // After the failed write, the next successful write must insert a gap marker before its own line.
    audit.write(asked("/v1/machines")).unwrap();
    let (lines, _) = audit.lines(0, 10).unwrap();
    assert_eq!(lines[1].asked, gap_marker());
    assert_eq!((lines.len(), verify(place.path()).unwrap().last), (3, 3));
    // The file was rotated, but creating the new one failed.
    audit.lock().bytes = FILE_BYTES_MAX;
    std::fs::rename(&path, place.path().join("audit-3.jsonl")).unwrap();
    audit.write(asked("/v1/forks")).unwrap();
    assert_eq!(verify(place.path()).unwrap().last, 4);
}

#[test]
fn chain_continues_across_rotation() {
    let place = tempfile::tempdir().unwrap();
    let audit = Audit::open(place.path()).unwrap();
    audit.write(asked("/v1/forks")).unwrap();
    audit.lock().bytes = FILE_BYTES_MAX;
    audit.write(asked("/v1/forks")).unwrap();
    drop(audit);
    assert!(place.path().join("audit-1.jsonl").exists());
    assert_eq!(verify(place.path()).unwrap().last, 2);
    // The node was killed right after a rotation.
    std::fs::rename(place.path().join(FILE), place.path().join("audit-2.jsonl")).unwrap();
    Audit::open(place.path()).unwrap().write(asked("/v1/forks")).unwrap();
    assert_eq!(verify(place.path()).unwrap().last, 3);
}

#[test]
fn a_users_text_is_escaped_in_the_file_and_read_back_unchanged() {
    let (directory, text) = (tempfile::tempdir().unwrap(), "a\n\u{9b}2J\u{202E}\u{2028}\"");
    let audit = Audit::open(directory.path()).unwrap();
    audit.write(Asked { about: Some(text.to_owned()), ..asked("/v1/forks") }).unwrap();
    let file = std::fs::read_to_string(directory.path().join(FILE)).unwrap();
    assert!(file.is_ascii() && file.lines().count() == 1, "{file}");
    assert_eq!(audit.lines(0, 1).unwrap().0[0].asked.about.as_deref(), Some(text));
    verify(directory.path()).unwrap();
}
