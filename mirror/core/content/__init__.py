"""What a source of content is, and how its bytes are verified, resumed, measured and put into a file."""
