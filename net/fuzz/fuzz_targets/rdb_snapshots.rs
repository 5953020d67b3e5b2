//! Passes any bytes to the decoder of Redis' snapshot files, which shares the decoding of values with RESTORE.

#![no_main]

use std::ops::ControlFlow;

use redis::rdb::{Item, read_snapshot};

const ELEMENT_BYTES_MAX: usize = 1 << 10;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let mut is_in_key = false;
    let _ = read_snapshot(data, (ELEMENT_BYTES_MAX, ELEMENT_BYTES_MAX), |item| {
        assert_eq!(is_in_key, matches!(item, Item::Piece(_) | Item::End(_)), "{item:?} is out of order");
        if let Item::Piece(piece) = &item {
            assert!(piece.args.iter().all(|arg| arg.len() <= ELEMENT_BYTES_MAX));
        }
        is_in_key = matches!(item, Item::Key { .. } | Item::Piece(_));
        ControlFlow::Continue(())
    });
});
