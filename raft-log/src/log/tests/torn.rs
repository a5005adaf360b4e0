//! How recovery distinguishes an interrupted write from damage.

use super::*;

/// Returns whether a log opens after a power failure in which `change` is applied to its segment.
/// `change` also receives the offset of the last record, which consists of `fill` up to offset 4096.
async fn opens_after(fill: u8, change: impl FnOnce(&mut [u8], usize)) -> bool {
    let (_, probe) = closed_log(&MemDisk::new(), Vec::new()).await;
    let next = |at: usize| at + format::peek_len(&probe[at..]).unwrap();
    let last = next(next(0));
    let len = 4096 - last - format::unpadded_len(&probe[last..]);
    let disk = MemDisk::new();
    let (path, mut content) = closed_log(&disk, vec![fill; len]).await;
    change(&mut content, last);
    assert!(format::is_one_bit_away(&content[last..], Salt::NONE));
    lose_power(&disk, &path, content);
    match open(&disk).await {
        Ok((log, _)) => {
            assert_eq!(log.last(), Some(log_id(1, ME, 0)));
            true
        }
        Err(StartError::Corrupt { .. }) => false,
        Err(error) => panic!("{error}"),
    }
}

#[tokio::test]
async fn only_lost_last_sectors_outweigh_the_checksum() {
    for (zeros, is_torn) in [
        (1024..4096, true),
        (3584..4096, true),
        (1024..3584, false),
        (1100..4096, false),
    ] {
        let opens = opens_after(b'x', |content, last| {
            content[zeros.clone()].fill(0);
            let record = &mut content[last..4096];
            let crc = crc32c::crc32c(&[&record[..20], &record[format::HEADER..]].concat());
            record[20..24].copy_from_slice(&crc.to_le_bytes());
            content[1000] ^= 1;
        });
        assert_eq!(opens.await, is_torn, "{zeros:?}");
    }
}

#[tokio::test]
async fn a_flipped_bit_cannot_imitate_lost_last_sectors() {
    assert!(!opens_after(b'x', |content, last| content[last + 5] ^= 0x20).await);
    assert!(!opens_after(0, |content, _| content[1023] ^= 1).await);
}

/// Taking such damage for an interrupted write would discard acknowledged entries.
#[tokio::test]
async fn a_later_record_proves_that_a_zeroed_sector_had_been_synced() {
    const BAD: u64 = 512;
    const LATER: u64 = 1024;
    let disk = MemDisk::new();
    let (path, _) = closed_log(&disk, Vec::new()).await;
    // The later record's `synced`, the change in the file's length, and whether it is proof.
    for (synced, extra, is_proof) in [
        (BAD, 0, false),
        (BAD + 1, 0, true),
        (LATER, 0, true),
        (LATER + 1, 0, false),
        (LATER, 512, true),
        (LATER, -8, false),
    ] {
        let mut content = vec![0_u8; LATER as usize];
        let record = format::Record::Entry(entry(1, 2));
        format::encode(&mut content, &record, synced, 0, Salt::NONE);
        let len = content.len().saturating_add_signed(extra);
        content.resize(len, 0);
        lose_power(&disk, &path, content);
        let file = disk.open(&path, crate::disk::OpenMode::Read).await.unwrap();
        let mut scanner = scan::Scanner::new(&*file, BAD, len as u64);
        let found = scanner.vouched_for(BAD).await.unwrap();
        assert_eq!(found, is_proof, "{synced} {extra}");
    }
}

/// A client that knew the salt could store a value that recovery takes for a record.
#[test]
fn salts_differ() {
    assert_ne!(Salt::draw(), Salt::draw());
}
