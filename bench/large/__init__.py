"""One real router in a full mesh of hundreds of simulated peers."""
