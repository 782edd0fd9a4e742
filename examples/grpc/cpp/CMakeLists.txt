cmake_minimum_required(VERSION 4.4)
project(client CXX)

set(RAFTMQ_PROTO ${CMAKE_SOURCE_DIR}/../../../proto CACHE PATH "Where raftmq/v1 is")

find_package(Protobuf REQUIRED)
find_package(gRPC CONFIG REQUIRED)
find_package(absl CONFIG REQUIRED)
find_package(zstd CONFIG REQUIRED)

foreach(name types broker queue groups)
  set(stub ${CMAKE_BINARY_DIR}/raftmq/v1/${name})
  set(proto ${RAFTMQ_PROTO}/raftmq/v1/${name}.proto)
  add_custom_command(
    OUTPUT ${stub}.pb.cc ${stub}.pb.h ${stub}.grpc.pb.cc ${stub}.grpc.pb.h
    COMMAND protobuf::protoc --cpp_out=${CMAKE_BINARY_DIR} --grpc_out=${CMAKE_BINARY_DIR}
            --plugin=protoc-gen-grpc=$<TARGET_FILE:gRPC::grpc_cpp_plugin> -I ${RAFTMQ_PROTO} ${proto}
    DEPENDS ${proto})
  list(APPEND stubs ${stub}.pb.cc ${stub}.grpc.pb.cc)
endforeach()

add_executable(client main.cc ${stubs})
target_compile_features(client PRIVATE cxx_std_23)
target_include_directories(client PRIVATE ${CMAKE_BINARY_DIR})
target_link_libraries(client gRPC::grpc++ absl::strings zstd::libzstd_shared)
