package wire

// MaxMessage is the maximum size of an encoded request in bytes. It is much larger than a log
// entry, so that an oversized request, such as one with a key of 1 MiB, is still decoded and gets
// an error that names the offending field.
const MaxMessage = 2 << 20

// MaxDecoded limits the memory that one decoded request may take, in bytes. It is enough for an exchange with the
// maximum number of lease requests, concurrency reports and traffic reports (about 1.1 MiB) whose strings fill MaxMessage.
const MaxDecoded = 4 << 20
