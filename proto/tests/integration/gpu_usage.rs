//! GPU usage in stored status messages.

use mete_proto::gpu_usage::GpuUsage;

#[test]
fn only_the_stored_wording_is_read() {
    let read = GpuUsage::from_message;
    assert_eq!(
        read("exit 3; GPU peak 90% (mean 0%), memory peak 7 (mean 5) of 80 MiB"),
        Some(GpuUsage::new(Some((90, 0)), (7, 5), 80))
    );
    assert_eq!(
        read("GPU memory peak 7 (mean 5) of 80 MiB"),
        Some(GpuUsage::new(None, (7, 5), 80))
    );
    assert_eq!(read("GPU memory peak 7 (mean 5) of 8…"), None);
    assert_eq!(read(""), None);
}
