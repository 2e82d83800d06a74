"""What a file system needs that many hosts share: retries after an outage, and one owner for a folder."""
