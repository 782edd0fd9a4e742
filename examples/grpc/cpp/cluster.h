// Calls to a cluster of which any node may die.
#pragma once

#include <grpcpp/grpcpp.h>

#include <atomic>
#include <chrono>
#include <iostream>
#include <memory>
#include <optional>
#include <stdexcept>
#include <string>
#include <thread>
#include <vector>

#include "login.h"

struct CallFailed : std::runtime_error {
  CallFailed(const grpc::Status& status, std::string reason)
      : std::runtime_error(status.error_message()), reason(std::move(reason)) {}
  std::string reason;  // the trailer `raftmq-reason`
};

// What a node says of a failed call.
inline std::optional<std::string> trailer(const grpc::ClientContext& call, const char* name) {
  const auto& trailers = call.GetServerTrailingMetadata();
  const auto found = trailers.find(name);
  if (found == trailers.end()) return {};
  return std::string(found->second.data(), found->second.size());
}

// A channel to each node. Calls go to one of them, and to the next one after a failure.
class Cluster {
 public:
  explicit Cluster(const std::vector<std::string>& addresses) {
    grpc::ChannelArguments settings;
    settings.SetMaxReceiveMessageSize(-1);  // an answer may be larger than the 4 MiB of the default
    for (const auto& address : addresses)
      nodes_.push_back(grpc::CreateCustomChannel(address, login_.credentials, settings));
  }

  // The answer of whichever node gives one. Only for calls that are safe to repeat: see `message_id` for Produce.
  template <class Stub, class Request, class Answer>
  Answer call(grpc::Status (Stub::*method)(grpc::ClientContext*, const Request&, Answer*), const Request& request) {
    using namespace std::chrono_literals;
    const auto end = std::chrono::steady_clock::now() + 60s;
    while (true) {
      unsigned turn = turn_;
      Stub stub(nodes_[turn % nodes_.size()]);
      grpc::ClientContext context;
      context.set_deadline(std::chrono::system_clock::now() + 10s);
      if (!login_.authorization.empty()) context.AddMetadata("authorization", login_.authorization);
      Answer answer;
      const grpc::Status status = (stub.*method)(&context, request, &answer);
      if (status.ok()) return answer;
      if (!may_succeed_later(status, context) || std::chrono::steady_clock::now() > end)
        throw CallFailed(status, trailer(context, "raftmq-reason").value_or(""));
      std::cerr << "trying again after " + status.error_message() + "\n";
      turn_.compare_exchange_strong(turn, turn + 1);  // of several calls that fail together, one moves on for all
      std::this_thread::sleep_for(std::stoi(trailer(context, "raftmq-retry-after-ms").value_or("100")) * 1ms);
    }
  }

 private:
  static bool may_succeed_later(const grpc::Status& status, const grpc::ClientContext& call) {
    if (const auto told = trailer(call, "raftmq-retriable")) return *told == "true";
    switch (status.error_code()) {
      case grpc::UNAVAILABLE:
      case grpc::UNKNOWN:
      case grpc::INTERNAL:
      case grpc::CANCELLED:
      case grpc::DEADLINE_EXCEEDED:
        return true;  // the connection broke
      default:
        return false;  // such as RESOURCE_EXHAUSTED, which gRPC says of an answer above the client's limit
    }
  }

  const Login login_ = login_from_environment();
  std::vector<std::shared_ptr<grpc::Channel>> nodes_;
  std::atomic<unsigned> turn_ = 0;
};
