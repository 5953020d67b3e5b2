//! Passes any bytes to the decoders of a backup, and to the parser of the times of `ringkv restore`.

#![no_main]

#[path = "../backup_target.rs"]
mod backup_target;
#[allow(dead_code)] // only the parser is used here
#[path = "../../../engine/src/cli/backup"]
mod cli {
    mod time;

    pub fn parse_time(text: &str) {
        if let Ok(ms) = time::parse(text) {
            assert_eq!(time::parse(&time::instant(ms)), Ok(ms));
        }
    }
}

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    backup_target::backup_objects(data);
    cli::parse_time(&String::from_utf8_lossy(data));
});
