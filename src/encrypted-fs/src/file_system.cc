// A RocksDB file system in which each file is either plain or encrypted, as its header says. RocksDB's own
// encrypted file system cannot mix the two, which a conversion of a running store needs. The header's format,
// the keys and the cipher are on the Rust side.

#include <algorithm>
#include <cstdint>
#include <memory>
#include <string>
#include <vector>

#include "rocksdb/env.h"
#include "rocksdb/env_encryption.h"
#include "rocksdb/file_system.h"

using namespace rocksdb;

// Private to RocksDB's db/c.cc. The test `drop_frees_the_file_system` checks that this matches.
struct rocksdb_env_t {
  Env* rep;
  bool is_default;
};

// These mirror the definitions in ffi.rs, which describes them.
constexpr size_t kHeaderBytes = 64;
constexpr size_t kMessageBytes = 128;
enum class Outcome : int32_t { kPlain, kEncrypted, kCorrupt, kUnknownKey };
struct Callbacks {
  void* keys;
  void (*free_keys)(void* keys);
  bool (*is_exempt)(const char* path);
  bool (*is_encrypted)(const char* header);
  void* (*new_cipher)(void* keys, char* header);
  Outcome (*open_cipher)(void* keys, const char* header, void** cipher, char* message);
  void (*apply)(void* cipher, uint64_t offset, char* bytes, size_t length);
  void (*free_cipher)(void* cipher);
};

namespace {

// Processes whole ranges. RocksDB's default, a block at a time, is ten times slower.
class CipherStream final : public BlockAccessCipherStream {
 public:
  CipherStream(const Callbacks& rust, void* cipher) : apply_(rust.apply), cipher_(cipher, rust.free_cipher) {}

  Status Encrypt(uint64_t offset, char* data, size_t size) override {
    if (offset < unused_from_) return Status::IOError("an encrypted file cannot be overwritten");
    unused_from_ = offset + size;
    return Decrypt(offset, data, size);
  }

  Status Decrypt(uint64_t offset, char* data, size_t size) override {
    if (size > 0) apply_(cipher_.get(), offset, data, size);
    return Status::OK();
  }

  size_t BlockSize() override { return 16; }

 protected:
  void AllocateScratch(std::string&) override {}
  Status EncryptBlock(uint64_t, char*, char*) override { return Status::NotSupported(); }
  Status DecryptBlock(uint64_t, char*, char*) override { return Status::NotSupported(); }

 private:
  decltype(Callbacks::apply) apply_;
  std::unique_ptr<void, decltype(Callbacks::free_cipher)> cipher_;
  // The key stream before this offset has been used.
  uint64_t unused_from_ = 0;
};

class MixedFileSystem final : public FileSystemWrapper {
 public:
  explicit MixedFileSystem(const Callbacks& rust) : FileSystemWrapper(FileSystem::Default()), rust_(rust) {}
  ~MixedFileSystem() override { rust_.free_keys(rust_.keys); }

  const char* Name() const override { return "OrreryEncryptedFileSystem"; }

  IOStatus NewWritableFile(const std::string& path, const FileOptions& options, std::unique_ptr<FSWritableFile>* file,
                           IODebugContext* debug) override {
    IOStatus status = target()->NewWritableFile(path, options, file, debug);
    if (!status.ok() || rust_.is_exempt(path.c_str())) return status;
    char header[kHeaderBytes];
    void* cipher = rust_.new_cipher(rust_.keys, header);
    if (cipher == nullptr) return status;
    auto stream = std::make_unique<CipherStream>(rust_, cipher);
    std::unique_ptr<FSWritableFile> plain = std::move(*file);
    status = plain->Append(Slice(header, kHeaderBytes), options.io_options, debug);
    if (status.ok()) *file = std::make_unique<EncryptedWritableFile>(std::move(plain), std::move(stream), kHeaderBytes);
    return status;
  }

  IOStatus NewRandomAccessFile(const std::string& path, const FileOptions& options,
                               std::unique_ptr<FSRandomAccessFile>* file, IODebugContext*) override {
    char header[kHeaderBytes];
    std::unique_ptr<BlockAccessCipherStream> stream;
    IOStatus status = OpenWithHeader(path, options, file, header);
    if (status.ok()) status = OpenStream(path, header, &stream);
    if (stream) *file = std::make_unique<EncryptedRandomAccessFile>(std::move(*file), std::move(stream), kHeaderBytes);
    return status;
  }

  IOStatus NewSequentialFile(const std::string& path, const FileOptions& options, std::unique_ptr<FSSequentialFile>* file,
                             IODebugContext* debug) override {
    char header[kHeaderBytes];
    std::unique_ptr<BlockAccessCipherStream> stream;
    IOStatus status = ReadHeader(path, header);
    if (status.ok()) status = OpenStream(path, header, &stream);
    if (status.ok()) status = target()->NewSequentialFile(path, options, file, debug);
    if (!status.ok() || !stream) return status;
    status = (*file)->Skip(kHeaderBytes);
    *file = std::make_unique<EncryptedSequentialFile>(std::move(*file), std::move(stream), kHeaderBytes);
    return status;
  }

  IOStatus GetFileSize(const std::string& path, const IOOptions& options, uint64_t* size,
                       IODebugContext* debug) override {
    IOStatus status = target()->GetFileSize(path, options, size, debug);
    if (!status.ok() || *size < kHeaderBytes || rust_.is_exempt(path.c_str())) return status;
    char header[kHeaderBytes];
    status = ReadHeader(path, header);
    if (status.ok() && rust_.is_encrypted(header)) *size -= kHeaderBytes;
    return status;
  }

  // The wrapper would return the sizes with the header.
  IOStatus GetChildrenFileAttributes(const std::string& dir, const IOOptions& options,
                                     std::vector<FileAttributes>* files, IODebugContext* debug) override {
    IOStatus status = target()->GetChildrenFileAttributes(dir, options, files, debug);
    for (FileAttributes& file : *files) {
      // A directory, or a file that has been deleted since, keeps its size.
      uint64_t size;
      if (GetFileSize(dir + "/" + file.name, options, &size, debug).ok()) file.size_bytes = size;
    }
    return status;
  }

  // The remaining ways to write would reuse key stream or bypass the cipher. RocksDB uses them only for its
  // WAL, and with options that Orrery does not set.
  IOStatus ReopenWritableFile(const std::string& path, const FileOptions& options,
                              std::unique_ptr<FSWritableFile>* file, IODebugContext* debug) override {
    return rust_.is_exempt(path.c_str()) ? target()->ReopenWritableFile(path, options, file, debug) : Refuse(path);
  }

  IOStatus ReuseWritableFile(const std::string& path, const std::string&, const FileOptions&,
                             std::unique_ptr<FSWritableFile>*, IODebugContext*) override {
    return Refuse(path);
  }

  IOStatus NewRandomRWFile(const std::string& path, const FileOptions&, std::unique_ptr<FSRandomRWFile>*,
                           IODebugContext*) override {
    return Refuse(path);
  }

 private:
  static IOStatus Refuse(const std::string& path) { return IOStatus::NotSupported("cannot overwrite", path); }

  // The header is all zeros if the file is shorter than one.
  IOStatus OpenWithHeader(const std::string& path, const FileOptions& options, std::unique_ptr<FSRandomAccessFile>* file,
                          char* header) {
    if (options.use_mmap_reads || options.use_direct_reads) return IOStatus::NotSupported("unbuffered read", path);
    Slice read;
    IOStatus status = target()->NewRandomAccessFile(path, options, file, nullptr);
    if (status.ok()) status = (*file)->Read(0, kHeaderBytes, options.io_options, &read, header, nullptr);
    if (read.size() < kHeaderBytes) std::fill_n(header, kHeaderBytes, 0);
    return status;
  }

  IOStatus ReadHeader(const std::string& path, char* header) {
    std::unique_ptr<FSRandomAccessFile> file;
    return OpenWithHeader(path, FileOptions(), &file, header);
  }

  // Leaves the stream empty for a plain file.
  IOStatus OpenStream(const std::string& path, const char* header, std::unique_ptr<BlockAccessCipherStream>* stream) {
    void* cipher = nullptr;
    char message[kMessageBytes] = {};
    switch (rust_.open_cipher(rust_.keys, header, &cipher, message)) {
      case Outcome::kCorrupt:
        return IOStatus::Corruption("invalid encryption header", path);
      case Outcome::kUnknownKey:
        return IOStatus::IOError(path, message);
      case Outcome::kEncrypted:
        *stream = std::make_unique<CipherStream>(rust_, cipher);
        break;
      case Outcome::kPlain:
        break;
    }
    return IOStatus::OK();
  }

  const Callbacks rust_;
};

}  // namespace

// Takes ownership of the keys. The caller frees the result with `rocksdb_env_destroy`.
extern "C" rocksdb_env_t* orrery_encrypted_env_create(const Callbacks* rust) {
  return new rocksdb_env_t{NewCompositeEnv(std::make_shared<MixedFileSystem>(*rust)).release(), false};
}
